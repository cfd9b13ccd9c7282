"""Runs a program's cases on workers, or in plain Keras if the job has no cluster."""

import contextlib
import io
import os

import keras
import numpy as np
import task

from tf_syncdist.cutoff import Deadline, LearnedCutoff
from tf_syncdist.propagation import PriorityPropagation

OPTIONS = task.ARGUMENTS.get("options", {})
if task.ARGUMENTS.get("prioritized"):
    OPTIONS = OPTIONS | {"propagation": PriorityPropagation()}
if "deadline" in task.ARGUMENTS:
    OPTIONS = OPTIONS | {"cutoff": Deadline(task.ARGUMENTS["deadline"])}
if task.ARGUMENTS.get("learned"):
    OPTIONS = OPTIONS | {"cutoff": LearnedCutoff()}
HAS_STRATEGY = "TF_CONFIG" in os.environ or task.ARGUMENTS.get("gpu_host")
STRATEGY = task.sync_replicas(**OPTIONS) if HAS_STRATEGY else None


def scope():
    return STRATEGY.scope() if STRATEGY else contextlib.nullcontext()


def _flattened(variables):
    return [float(value) for variable in variables for value in np.ravel(variable.numpy())]


def trained(model, logs):
    """Returns what the tests compare."""
    optimizers = [v for _, v in sorted(vars(model).items()) if isinstance(v, keras.Optimizer)]
    return {
        "weights": _flattened(model.trainable_variables),
        "non_trainable_weights": _flattened(model.non_trainable_weights),
        "optimizer_state": _flattened(v for optimizer in optimizers for v in optimizer.variables),
        "logs": logs,
    }


def fit(model, *data, **options):
    options = {"epochs": 2, "shuffle": False, "verbose": 0} | options
    return trained(model, model.fit(*data, **options).history)


def main(cases):
    """Writes the result and the messages of each case that the job's arguments name."""
    results = {}
    for name in task.ARGUMENTS["cases"]:
        if STRATEGY and STRATEGY.is_open and task.ARGUMENTS.get("repeats_warnings"):
            # A strategy prints each warning only once, and a new one takes seconds to start.
            STRATEGY._controller.notices.handled.clear()
        keras.utils.set_random_seed(1)
        with contextlib.redirect_stderr(io.StringIO()) as messages:
            results[name] = cases[name]()
        results[name]["messages"] = messages.getvalue()
    task.write(STRATEGY.worker_index if STRATEGY else 0, results)
