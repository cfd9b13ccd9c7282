"""One worker of `benchmarks.overlap`: trains for one turn whenever it reads a line."""

import faulthandler
import json
import os
import sys
import time
from collections.abc import Sequence

from absl import app, flags

from benchmarks.overlap import systems

_SYSTEM = flags.DEFINE_string("system", None, "See `__main__.py`.", required=True)
_MODEL = flags.DEFINE_string("model", None, "See `models.py`.", required=True)
_STEPS = flags.DEFINE_integer("steps", None, "Timed steps of a turn.", required=True)
_PACK_MB = flags.DEFINE_float("pack_mb", 0, "The bucket size of MultiWorkerMirroredStrategy.")
_CHECKOUT = flags.DEFINE_string("checkout", "", "Directory from which tf_syncdist is imported.")
_GIVE_UP_AT = flags.DEFINE_float("give_up_at", None, "time.time() of its deadline.", required=True)


def main(argv: Sequence[str]) -> None:
    faulthandler.dump_traceback_later(max(0.1, _GIVE_UP_AT.value - time.time()), exit=True)
    config = json.loads(os.environ["TF_CONFIG"])
    index, cores = config["task"]["index"], sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[index % len(cores)]})
    options = set(_SYSTEM.value.split("+"))
    if "checkout" in options:
        sys.path.insert(0, _CHECKOUT.value)
        # For the aggregator's process.
        os.chdir(_CHECKOUT.value)
        os.environ["PYTHONPATH"] = _CHECKOUT.value
    # These variables must be set before Keras is imported.
    module = systems.base_of(_SYSTEM.value).module
    if module == "torch":
        os.environ["KERAS_BACKEND"] = "torch"
        from benchmarks.overlap import torch_job

        torch_job.train(_MODEL.value, config["cluster"]["worker"], index, _STEPS.value)
        return
    if module == "tf_keras":
        os.environ["TF_USE_LEGACY_KERAS"] = "1"
    from benchmarks.overlap import keras_job

    keras_job.train(_MODEL.value, options, _STEPS.value, _PACK_MB.value)


if __name__ == "__main__":
    app.run(main)
