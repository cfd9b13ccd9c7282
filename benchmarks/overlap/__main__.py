"""Measures the step time of `fit` and of a tuned PyTorch DDP on the same links.

    python -m benchmarks.overlap --json_out=overlap.json

Two hosts are network namespaces with one core each, so it needs root. In each turn, all systems
train at each rate of --mbps. Before the turns, DDP's bucket size is tuned for each rate, and the
default adapts its schedule. benchmarks/README.md has the method.

A system is `ddp`, which runs the same Keras layers on PyTorch without TLS, or `ours`, which uses
the launcher's TLS, with any of these suffixes:

    +xla                jit_compile=True
    +fifo, +priority    FifoPropagation(), PriorityPropagation()
    +serial             FifoPropagation(overlap=False), with which XLA compiles a single segment
    +clipnorm, +scaled  global_clipnorm, loss scaling
    +unknown            input of unknown length
    +checkout           the version of tf_syncdist in --checkout
"""

import contextlib
import importlib.util
import itertools
import math
import pathlib
import sys
from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import quick, summary
from benchmarks.hosts import namespaces
from benchmarks.overlap import table
from benchmarks.overlap.jobs import Jobs
from benchmarks.time_to_accuracy.results import Results, Row, select

_MODELS = flags.DEFINE_list("models", "transformer,vgg,mobilenet", "Also: resnet50, mlp.")
_SYSTEMS = flags.DEFINE_list("systems", "ours,ddp", "See above.")
_MBPS = flags.DEFINE_list("mbps", "0,100", "Link rates in whole Mb/s; 0 is unlimited.")
flags.register_validator("mbps", lambda v: v and all(map(str.isdecimal, v)), "Use integers.")
_BUCKETS = flags.DEFINE_multi_float(
    "bucket_mb", [0.1, 0.5, 2, 25], "A bucket size that DDP tries.", lower_bound=0.001
)
_TURNS = flags.DEFINE_integer("turns", 5, "Turns of each system.", lower_bound=1)
_STEPS = flags.DEFINE_integer("steps", 4, "Timed steps of a turn at each rate.", lower_bound=1)
_CHECKOUT = flags.DEFINE_string("checkout", "", "Another checkout, for `ours+checkout`.")
_TIMEOUT_SECONDS = flags.DEFINE_float("timeout_seconds", 3600, "Deadline for one model.")
_JSON_OUT = flags.DEFINE_string("json_out", None, "Result file; an existing one is resumed.")

_SUFFIXES = {"xla", "fifo", "serial", "priority", "clipnorm", "scaled", "unknown", "checkout"}
_TUNING_STEPS, _WARM_UP_TURNS = 2, 2


def _tune_ddp(jobs: Jobs, mbps: int) -> Row:
    """Tries each bucket size twice, and returns the options of the fastest trial."""
    seconds = dict.fromkeys(_BUCKETS.value, math.inf)
    for size in [*seconds, *reversed(seconds)]:
        trial = jobs.train("ddp", mbps, bucket_mb=size, steps=_TUNING_STEPS)
        seconds[size] = min(seconds[size], trial["seconds"])
    for size, best in seconds.items():
        print(f"  buckets of {size:g} MB: {1000 * best:.0f} ms", file=sys.stderr)
    return {"bucket_mb": min(seconds, key=seconds.__getitem__), "steps": _STEPS.value}


def _prepare(jobs: Jobs, system: str, mbps: int) -> Row:
    """Warms up or tunes a system on a link, and returns the options for its turns."""
    if system == "ddp":
        return _tune_ddp(jobs, mbps)
    for _ in range(_WARM_UP_TURNS):
        jobs.train(system, mbps)
    return {}


def _measure(model: str, results: Results) -> None:
    systems, missing = _SYSTEMS.value, []
    for turn, mbps in itertools.product(range(_TURNS.value), map(int, _MBPS.value)):
        key = {"benchmark": table.BENCHMARK, "model": model, "turn": turn, "mbps": mbps}
        # All systems repeat an incomplete turn, because the table compares them within turns.
        if not all(select(results.rows, **key, system=system) for system in systems):
            missing += [key | {"system": system} for system in summary.in_turn(systems, turn)]
    worker_flags = [f"--model={model}", f"--steps={_STEPS.value}"]
    worker_flags.append(f"--checkout={pathlib.Path(_CHECKOUT.value).resolve()}")
    with contextlib.ExitStack() as stack:
        jobs, options = Jobs(stack, worker_flags, _TIMEOUT_SECONDS.value), {}
        for system, mbps in dict.fromkeys((key["system"], key["mbps"]) for key in missing):
            print(f"{model}, {table.link(mbps)}: preparing {system} ...", file=sys.stderr)
            options[system, mbps] = _prepare(jobs, system, mbps)
        for key in missing:
            system, mbps = key["system"], key["mbps"]
            row = jobs.train(system, mbps, **options[system, mbps])
            results.put(key, row | options[system, mbps] | {"steps": _STEPS.value})


def _check_flags() -> None:
    if unknown := set(_MODELS.value) - table.MODELS.keys():
        raise app.UsageError(f"--models must be among {[*table.MODELS]}. Received: {unknown}.")
    for system in _SYSTEMS.value:
        base, *suffixes = system.split("+")
        if system != "ddp" and (base != "ours" or not _SUFFIXES.issuperset(suffixes)):
            raise app.UsageError(f"--help lists the values of --systems. Received: {system}.")
        if "checkout" in suffixes and not _CHECKOUT.value:
            raise app.UsageError(f"{system} needs --checkout.")
        if system == "ddp" and not importlib.util.find_spec("torch"):
            raise app.UsageError("The system ddp needs torch. Install it, or pass --systems=ours.")


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags. Received: {argv[1:]}. Remove them.")
    quick.shrink(models=["mlp"], systems=["ours"], mbps=["100"], turns=1, steps=1)
    _check_flags()
    if reason := namespaces.why_not():
        sys.exit(f"This benchmark needs network namespaces, but {reason}.")
    results = Results(_JSON_OUT.value)
    results.require_settings(table.BENCHMARK, {"steps": _STEPS.value})
    for model in _MODELS.value:
        _measure(model, results)
    print(table.table(results.rows))


if __name__ == "__main__":
    app.run(main)
