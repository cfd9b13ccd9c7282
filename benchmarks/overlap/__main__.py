"""Measures the step time of `fit` and of tuned peers on the same links.

    python -m benchmarks.overlap --json_out=overlap.json

Two emulated hosts have one core each, so it needs root. In each turn, all systems train at each
rate of --mbps. Before the turns, the peers are tuned for each rate, and the default adapts its
schedule. benchmarks/README.md has the method. The systems are:

    ddp                   PyTorch DDP with the same Keras layers, without TLS
    mwms                  MultiWorkerMirroredStrategy with legacy Keras, without TLS
    plain, torch, legacy  Keras 3, PyTorch and legacy Keras with the whole batch on one host
    ours                  SyncReplicasStrategy with the launcher's TLS

`ours` takes any of these suffixes:

    +insecure           no TLS
    +xla                jit_compile=True
    +devices            two logical devices per worker, which share its core
    +fifo, +priority    FifoPropagation(), PriorityPropagation()
    +serial             FifoPropagation(overlap=False), with which XLA compiles a single segment
    +clipnorm, +scaled  global_clipnorm, loss scaling
    +unknown            input of unknown length
    +buffers            the kernel's limit on TCP buffers is raised to 32 MiB
    +checkout           the version of tf_syncdist in --checkout
"""

import contextlib
import importlib.util
import itertools
import pathlib
import sys
from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import cpu_usage, quick, summary
from benchmarks.hosts import namespaces
from benchmarks.overlap import systems, table
from benchmarks.overlap.jobs import Jobs
from benchmarks.time_to_accuracy.results import Results, Row, select

_MODELS = flags.DEFINE_list("models", "transformer,vgg,mobilenet", f"Of {[*table.MODELS]}.")
_SYSTEMS = flags.DEFINE_list("systems", "ours,ddp", "See above.")
_MBPS = flags.DEFINE_list("mbps", "0,100", "Link rates in whole Mb/s; 0 is unlimited.")
flags.register_validator("mbps", lambda v: v and all(map(str.isdecimal, v)), "Use integers.")
_RTT_MS = flags.DEFINE_float("rtt_ms", 0, "Round-trip time of the link.", 0, 1000)
_LOSS_PERCENT = flags.DEFINE_float("loss_percent", 0, "Packet loss; needs --rtt_ms.", 0, 10)
_HOSTS = flags.DEFINE_integer("hosts", 2, "Number of hosts.", 2, 8)
_BUCKETS = flags.DEFINE_multi_float(
    "bucket_mb", [0.1, 0.5, 2, 25], "A bucket size that DDP tries.", lower_bound=0.001
)
_TURNS = flags.DEFINE_integer("turns", 5, "Turns of each system.", lower_bound=1)
_STEPS = flags.DEFINE_integer("steps", 4, "Timed steps of a turn at each rate.", lower_bound=1)
_CHECKOUT = flags.DEFINE_string("checkout", "", "Another checkout, for `ours+checkout`.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 3600, "Deadline for one model.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "Result file; an existing one is resumed.")

_TUNING_STEPS, _WARM_UP_TURNS = 2, 2
# One TCP connection cannot fill a link with a long round trip.
_CONNECTIONS_WITH_DELAY = (1, 4, 8)
# Its default of 0 sends all gradients at once, and 1 overlaps them with the backward pass.
_MWMS_BUCKETS_MB = (0, 1)


def _tune(jobs: Jobs, system: str, mbps: int, candidates: Sequence[Row]) -> Row:
    """Tries each candidate's options twice, and returns those of the fastest trial."""
    # With a delay, TCP needs several steps to open its windows, most of all on many connections.
    trials, steps = [], _STEPS.value if _RTT_MS.value else _TUNING_STEPS
    for options in [*candidates, *reversed(candidates)]:
        seconds = jobs.train(system, mbps, **options, steps=steps)["seconds"]
        print(f"  {options}: {1000 * seconds:.0f} ms", file=sys.stderr)
        trials.append((seconds, options))
    return min(trials, key=lambda trial: trial[0])[1]


def _prepare(jobs: Jobs, system: str, mbps: int) -> Row:
    """Warms up or tunes a system on a link, and returns the options for its turns."""
    if system == "ddp":
        counts = _CONNECTIONS_WITH_DELAY if _RTT_MS.value else (1,)
        grid = [{"bucket_mb": size, "connections": n} for size in _BUCKETS.value for n in counts]
        return _tune(jobs, system, mbps, grid)
    if system == "mwms":
        return _tune(jobs, system, mbps, [{"bucket_mb": size} for size in _MWMS_BUCKETS_MB])
    for _ in range(_WARM_UP_TURNS if system.startswith("ours") else 1):
        jobs.train(system, mbps)
    return {}


def _settings() -> Row:
    """Returns what all rows of a result file must have in common."""
    return {"steps": _STEPS.value, "transport": "auto"}


def _measure(model: str, results: Results) -> None:
    names, missing = _SYSTEMS.value, []
    for turn, mbps in itertools.product(range(_TURNS.value), map(int, _MBPS.value)):
        key = {"benchmark": table.BENCHMARK, "model": model, "turn": turn, "mbps": mbps}
        key |= {"rtt_ms": _RTT_MS.value, "loss_percent": _LOSS_PERCENT.value, "hosts": _HOSTS.value}
        # All systems repeat an incomplete turn, because the table compares them within turns.
        if not all(select(results.rows, **key, system=system) for system in names):
            missing += [key | {"system": system} for system in summary.in_turn(names, turn)]
    worker_flags = [f"--model={model}", f"--steps={_STEPS.value}"]
    worker_flags.append(f"--checkout={pathlib.Path(_CHECKOUT.value).resolve()}")
    with contextlib.ExitStack() as stack:
        hosts = namespaces.Hosts(_HOSTS.value, rtt_ms=_RTT_MS.value, loss=_LOSS_PERCENT.value / 100)
        jobs = Jobs(stack, worker_flags, stack.enter_context(hosts), _TIMEOUT_SECONDS.value)
        options = {}
        for system, mbps in dict.fromkeys((key["system"], key["mbps"]) for key in missing):
            link = table.link(mbps, _RTT_MS.value, _LOSS_PERCENT.value, _HOSTS.value)
            print(f"{model}, {link}: preparing {system} ...", file=sys.stderr)
            options[system, mbps] = _prepare(jobs, system, mbps)
        for key in missing:
            system, mbps = key["system"], key["mbps"]
            before = cpu_usage.sample()
            row = jobs.train(system, mbps, **options[system, mbps])
            row |= cpu_usage.between(before, cpu_usage.sample())
            results.put(key, row | options[system, mbps] | _settings())


def _check_flags() -> None:
    if _LOSS_PERCENT.value and not _RTT_MS.value:
        raise app.UsageError("--loss_percent needs --rtt_ms.")
    if unknown := set(_MODELS.value) - table.MODELS.keys():
        raise app.UsageError(f"--models must be among {[*table.MODELS]}. Received: {unknown}.")
    for system in _SYSTEMS.value:
        base, *suffixes = system.split("+")
        if system not in systems.BASES and (base != "ours" or {*suffixes} - systems.SUFFIXES):
            raise app.UsageError(f"--help lists the values of --systems. Received: {system}.")
        if "checkout" in suffixes and not _CHECKOUT.value:
            raise app.UsageError(f"{system} needs --checkout.")
        if not importlib.util.find_spec(module := systems.base_of(system).module):
            raise app.UsageError(f"{system} needs {module}. Install it, or pass --systems=ours.")


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags. Received: {argv[1:]}. Remove them.")
    quick.shrink(models=["mlp"], systems=["ours"], mbps=["100"], turns=1, steps=1)
    _check_flags()
    if reason := namespaces.why_not():
        sys.exit(f"This benchmark needs network namespaces, but {reason}.")
    results = Results(_JSON_OUT.value)
    results.require_settings(table.BENCHMARK, _settings())
    for model in _MODELS.value:
        _measure(model, results)
    print(table.table(results.rows))


if __name__ == "__main__":
    app.run(main)
