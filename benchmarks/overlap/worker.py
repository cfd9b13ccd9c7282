"""One worker of `benchmarks.overlap`: trains for one turn whenever it reads a line."""

import faulthandler
import functools
import json
import os
import statistics
import sys
import time
from collections.abc import Callable, Sequence

from absl import app, flags

from benchmarks.hosts import namespaces

_SYSTEM = flags.DEFINE_string("system", None, "See `__main__.py`.", required=True)
_MODEL = flags.DEFINE_string("model", None, "See `models.py`.", required=True)
_STEPS = flags.DEFINE_integer("steps", None, "Timed steps of a turn.", required=True)
_NAMESPACE = flags.DEFINE_string("namespace", None, "File of the host.", required=True)
_CHECKOUT = flags.DEFINE_string("checkout", "", "Directory from which tf_syncdist is imported.")
_GIVE_UP_AT = flags.DEFINE_float("give_up_at", None, "time.time() of its deadline.", required=True)

# The first step has no previous transfer to wait for, and the next one fills the link's queues.
_UNTIMED_STEPS = 2
_FOREVER = 10**9


class _Turns:
    """Times the steps of a turn, and answers the benchmark."""

    def __init__(self, model) -> None:
        self._megabytes = sum(v.numpy().nbytes for v in model.trainable_variables) / 1e6
        self._ends: list[float] = []

    def begin(self, *_) -> dict:
        """Waits for the next turn, and returns its options."""
        if not (line := sys.stdin.readline()):
            os._exit(0)
        self._ends = []
        return json.loads(line)

    def end_step(self, *_, **__) -> None:
        self._ends.append(time.perf_counter())

    def end(self, *_) -> None:
        ends = self._ends[_UNTIMED_STEPS - 1 :]
        # A mean, because a deferred update lets a long step be followed by a short one.
        seconds = statistics.mean(b - a for a, b in zip(ends, ends[1:], strict=False))
        print(json.dumps({"seconds": seconds, "megabytes": self._megabytes}), flush=True)


def _train_with_fit(options: set[str]) -> None:
    import keras
    import tensorflow as tf

    import tf_syncdist
    from benchmarks.overlap import models
    from tf_syncdist import propagation

    policies = {
        "fifo": propagation.FifoPropagation(),
        "serial": propagation.FifoPropagation(overlap=False),
        "priority": propagation.PriorityPropagation(),
    }
    strategy = tf_syncdist.SyncReplicasStrategy(
        propagation=next((policies[name] for name in options & policies.keys()), None),
        # All hosts are on this machine, and would otherwise share memory.
        transport="tcp",
        print_report=False,
        connect_timeout_seconds=600,
    )
    with strategy.scope():
        model, x, y = models.build(_MODEL.value)
        optimizer = keras.optimizers.Adam(global_clipnorm=1.0 if "clipnorm" in options else None)
        if "scaled" in options:
            optimizer = keras.optimizers.LossScaleOptimizer(optimizer)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(optimizer, loss, jit_compile="xla" in options)
    data = tf.data.Dataset.from_tensors((x, y)).repeat(_UNTIMED_STEPS + _STEPS.value)
    if "unknown" in options:
        data = data.filter(lambda *_: True)
    turns = _Turns(model)
    callback = keras.callbacks.LambdaCallback(
        on_epoch_begin=turns.begin, on_epoch_end=turns.end, on_train_batch_end=turns.end_step
    )
    model.fit(data, epochs=_FOREVER, shuffle=False, verbose=0, callbacks=[callback])


def _train_with_ddp(address: str, index: int) -> None:
    os.environ.update(KERAS_BACKEND="torch", GLOO_SOCKET_IFNAME=namespaces.DEVICE)
    import torch

    from benchmarks.overlap import models

    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.distributed.init_process_group("gloo", f"tcp://{address}", world_size=2, rank=index)
    model, *batch = models.build(_MODEL.value)
    x, y = (torch.tensor(array[index::2]) for array in batch)

    @functools.cache
    def step_function(bucket_mb: float) -> Callable[[], None]:
        # DDP's hooks stay on the parameters, so each bucket size needs its own model.
        parallel = torch.nn.parallel.DistributedDataParallel(
            models.build(_MODEL.value)[0],
            bucket_cap_mb=bucket_mb,
            gradient_as_bucket_view=True,
            static_graph=True,
        )
        trainable = [p for p in parallel.parameters() if p.requires_grad]
        optimizer = torch.optim.Adam(trainable, fused=True)

        def step() -> None:
            optimizer.zero_grad()
            torch.nn.functional.cross_entropy(parallel(x, training=True), y).backward()
            optimizer.step()

        # With a static graph, DDP rebuilds its buckets in the third step, which must be untimed.
        step()
        return step

    turns = _Turns(model)
    while True:
        options = turns.begin()
        step = step_function(options["bucket_mb"])
        for _ in range(_UNTIMED_STEPS + options["steps"]):
            step()
            turns.end_step()
        turns.end()


def main(argv: Sequence[str]) -> None:
    faulthandler.dump_traceback_later(max(0.1, _GIVE_UP_AT.value - time.time()), exit=True)
    config = json.loads(os.environ["TF_CONFIG"])
    index, cores = config["task"]["index"], sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[index % len(cores)]})
    namespaces.enter(_NAMESPACE.value)
    options = set(_SYSTEM.value.split("+"))
    if "checkout" in options:
        sys.path.insert(0, _CHECKOUT.value)
        # For the aggregator's process.
        os.chdir(_CHECKOUT.value)
        os.environ["PYTHONPATH"] = _CHECKOUT.value
    if "ddp" in options:
        _train_with_ddp(config["cluster"]["worker"][0], index)
    else:
        _train_with_fit(options)


if __name__ == "__main__":
    app.run(main)
