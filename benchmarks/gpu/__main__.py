"""Measures and checks tf-syncdist on the GPUs of this host. One GPU is enough.

    python -m benchmarks.gpu --json_out=gpu.json

Its sections are:

* `steps`: the step of two workers, beside two processes that exchange nothing, and the same for
  PyTorch with DDP over Gloo. The difference is what the exchange adds. The workers use shared
  memory, or TCP with TLS on loopback as if they were two hosts with half of the cores each.
  On one GPU, they share it.
* `lost_worker`: how long a job of three workers stalls when one is killed.
* `learners`: the throughput of several of Crossbow's learners on one GPU.
* `layouts`: one worker per host and one per GPU, beside MirroredStrategy. It fails unless each
  layout equals plain Keras on a small model, and keeps its replicas identical.

The input is random, and Keras uses XLA as it does by default. All systems of a model stay in GPU
memory while they take turns; on a small GPU, lower --batch_size or choose fewer --systems. Without
a GPU, pass --quick.
"""

import json
import os
import pathlib
import signal
import sys
from collections.abc import Sequence
from typing import Any

from absl import app, flags

from benchmarks.common import quick
from benchmarks.gpu import launching, layouts, settings, step_times
from tf_syncdist.cluster import machine_gpus

_ALL_SECTIONS = ("steps", "lost_worker", "learners", "layouts")
_COMPARED_MODELS = ("resnet50", "bert", "convnet")

_SECTIONS = flags.DEFINE_list("sections", list(_ALL_SECTIONS), "What to measure.")
_MODELS = flags.DEFINE_list(
    "models", list(_COMPARED_MODELS), "For `steps`; `lost_worker` and `layouts` use the first."
)
_LEARNER_MODEL = flags.DEFINE_enum("learner_model", "resnet32", settings.CASES, "For `learners`.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 1200, "Limit for one job.", lower_bound=1)
_JSON_OUT = flags.DEFINE_string("json_out", None, "File for the results, if given.")

for _module in (quick, settings, step_times):
    flags.adopt_module_key_flags(_module)
for _name, _choices in (("sections", _ALL_SECTIONS), ("models", _COMPARED_MODELS)):
    flags.register_validator(
        _name,
        lambda names, choices=_choices: names and set(names) <= set(choices),
        f"Choose from {', '.join(_choices)}.",
    )


def _lost_worker(model: str) -> dict[str, Any]:
    arguments = ["--num_workers=3", "-m", "benchmarks.gpu.lost_worker", *settings.flags_for(model)]
    first, second = launching.measurements(arguments, 2, _TIMEOUT_SECONDS.value)
    if first["weights_sha256"] != second["weights_sha256"]:
        sys.exit("the weights of the two surviving workers differ")
    print(
        f"{model}: losing one of three workers stalls the job for {first['stall_seconds']:.1f} s. "
        f"A step takes {first['before_ms']:.1f} ms before, and {first['after_ms']:.1f} ms after.\n",
        flush=True,
    )
    return first


def _save(results: dict[str, Any]) -> None:
    try:
        if _JSON_OUT.value:
            pathlib.Path(_JSON_OUT.value).write_text(json.dumps(results, indent=2) + "\n")
    except OSError as error:
        raise app.UsageError(f"Cannot write --json_out: {error}") from None


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(steps=3, turns=1, batch_size=4, learners=["2"])
    quick.shrink(models=["convnet"], learner_model="convnet")
    gpus, seconds, models = machine_gpus.find(os.environ), _TIMEOUT_SECONDS.value, _MODELS.value
    if not (gpus or quick.QUICK.value or _MODELS.present):
        raise app.UsageError("This host has no GPU. Pass --quick, or --models for its CPUs.")
    # The jobs have their own sessions, and end only while the stack unwinds.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    print(f"GPUs: {', '.join(gpu.model or gpu.label for gpu in gpus) or 'none'}\n", flush=True)
    sections = {
        "steps": lambda: {m: step_times.of_two_workers(m, gpus, seconds) for m in models},
        "lost_worker": lambda: _lost_worker(models[0]),
        "learners": lambda: step_times.of_learners(_LEARNER_MODEL.value, gpus, seconds),
        "layouts": lambda: layouts.measure(models[0], len(gpus), seconds),
    }
    results: dict[str, Any] = {}
    _save(results)
    for section in _SECTIONS.value:
        results[section] = sections[section]()
        _save(results)
    if failed := layouts.failed(results.get("layouts", {})):
        sys.exit(f"a check has failed for: {'; '.join(failed)}")


if __name__ == "__main__":
    app.run(main)
