"""The callbacks of `interrupted_script.py`, written as users write them.

`result` returns what a script would read from a callback after training.
"""

import collections
import csv
import itertools
import time
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

Logs = dict[str, Any] | None
global_steps = 0


def rate_at(step: int) -> float:
    """Returns another rate for each step, so that an error of one step shows."""
    return 0.01 * (1 + step / 10)


def dense_weights(model: keras.Model) -> list[keras.Variable]:
    """Returns the weights that do not record the steps, and so may be averaged."""
    return [weight for weight in model.trainable_weights if weight.name in ("kernel", "bias")]


class EachBatch(keras.callbacks.Callback):
    """Calls `act` at the "begin" or the "end" of each batch."""

    def __init__(self, hook: str) -> None:
        super().__init__()
        self.hook = hook

    def on_train_batch_begin(self, batch: int, logs: Logs = None) -> None:
        if self.hook == "begin":
            self.act()

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        if self.hook == "end":
            self.act()


class StepCounter(EachBatch):
    steps = 0

    def act(self) -> None:
        self.steps += 1
        self.model.optimizer.learning_rate = rate_at(self.steps)

    def result(self) -> Any:
        return self.steps


class InitializedStepCounter(StepCounter):
    def __init__(self, hook: str) -> None:
        super().__init__(hook)
        self.steps = 0


class ResettingStepCounter(StepCounter):
    def on_train_begin(self, logs: Logs = None) -> None:
        self.steps = 0


class SavedCounter(StepCounter):
    def get_backup_state(self) -> dict[str, int]:
        return {"steps": self.steps}

    def set_backup_state(self, state: dict[str, int]) -> None:
        self.steps = state["steps"]


class Schedule:
    def __init__(self) -> None:
        self.steps = 0

    def next_rate(self) -> float:
        self.steps += 1
        return rate_at(self.steps)


class DelegatingStepCounter(EachBatch):
    def __init__(self, hook: str) -> None:
        super().__init__(hook)
        self.schedule = Schedule()

    def act(self) -> None:
        self.model.optimizer.learning_rate = self.schedule.next_rate()

    def result(self) -> Any:
        return self.schedule.steps


class ModelStepCounter(EachBatch):
    def act(self) -> None:
        self.model.steps_taken = getattr(self.model, "steps_taken", 0) + 1
        self.model.optimizer.learning_rate = rate_at(self.model.steps_taken)

    def result(self) -> Any:
        return self.model.steps_taken


class IteratorStepCounter(EachBatch):
    """No checkpoint or peer can supply its state, so only the tests of that case use it."""

    def __init__(self, hook: str) -> None:
        super().__init__(hook)
        self.steps = itertools.count(1)

    def act(self) -> None:
        self.model.optimizer.learning_rate = rate_at(next(self.steps))


class EpochCounter(keras.callbacks.Callback):
    epochs = 0

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self.epochs += 1
        self.model.optimizer.learning_rate = rate_at(self.epochs)

    def result(self) -> Any:
        return self.epochs


class NumpyAverage(keras.callbacks.Callback):
    """Stochastic weight averaging over the epochs."""

    def __init__(self) -> None:
        super().__init__()
        self.means: list[np.ndarray] = []
        self.count = 0

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        values = [weight.numpy() for weight in dense_weights(self.model)]
        self.count += 1
        pairs = zip(self.means or values, values, strict=True)
        self.means = [mean + (value - mean) / self.count for mean, value in pairs]

    def on_train_end(self, logs: Logs = None) -> None:
        for weight, mean in zip(dense_weights(self.model), self.means, strict=False):
            weight.assign(mean)

    def result(self) -> Any:
        return [self.count, *(mean.item() for mean in self.means)]


class VariableAverage(keras.callbacks.Callback):
    """An exponential moving average over the steps."""

    def __init__(self) -> None:
        super().__init__()
        self.means: list[tf.Variable] = []

    def on_train_begin(self, logs: Logs = None) -> None:
        weights = dense_weights(self.model)
        self.means = [tf.Variable(weight.numpy(), trainable=False) for weight in weights]

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        for weight, mean in zip(dense_weights(self.model), self.means, strict=True):
            mean.assign(0.97 * mean.numpy() + 0.03 * weight.numpy())

    def on_train_end(self, logs: Logs = None) -> None:
        for weight, mean in zip(dense_weights(self.model), self.means, strict=True):
            weight.assign(mean.numpy())

    def result(self) -> Any:
        return [mean.numpy().item() for mean in self.means]


class RecentSteps(keras.callbacks.Callback):
    def __init__(self) -> None:
        super().__init__()
        self.recent: collections.deque[float] = collections.deque(maxlen=8)
        self.total = 0.0

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        self.recent.append(dense_weights(self.model)[0].numpy().item())
        # The window itself soon forgets a gap.
        self.total += self.recent[-1] - self.recent[0]

    def result(self) -> Any:
        return [self.total, *self.recent]


class RecentEpochs(keras.callbacks.Callback):
    def __init__(self) -> None:
        super().__init__()
        self.values: list[float] = []

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self.values.append(dense_weights(self.model)[0].numpy().item())

    def result(self) -> Any:
        return self.values


class LongHistory(keras.callbacks.Callback):
    def __init__(self) -> None:
        super().__init__()
        self.points: list[tuple[int, np.float32]] = []

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self.points += [(epoch, np.float32(step)) for step in range(30_000)]

    def result(self) -> Any:
        return [len(self.points), sum(epoch * float(value) for epoch, value in self.points)]


class Stopwatch(keras.callbacks.Callback):
    """Keeps a reading of a clock, and checks that it stays the same number."""

    reading, digits, changes = 0.0, "0.0", 0

    def on_train_batch_end(self, batch: int, logs: Logs = None) -> None:
        self.changes += repr(self.reading) != self.digits
        self.reading = time.perf_counter()
        self.digits = repr(self.reading)

    def result(self) -> Any:
        return self.changes


class BestEpoch(keras.callbacks.EarlyStopping):
    def __init__(self) -> None:
        super().__init__("score", mode="min", patience=99)

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        super().on_epoch_end(epoch, {"score": abs(epoch % 3 - 1) + epoch / 10})

    def result(self) -> Any:
        return self.best_epoch


class EpochLog(keras.callbacks.CSVLogger):
    def __init__(self) -> None:
        super().__init__("epochs.csv")

    @staticmethod
    def epochs_in(path: Any) -> list[int]:
        with open(path, newline="") as file:
            return [int(row["epoch"]) for row in csv.DictReader(file)]


class LateSetting(keras.callbacks.Callback):
    """Changes a Python number that the step has read when it was traced, which has no effect."""

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        self.model.layers[-1].gain += 1

    def result(self) -> Any:
        return self.model.layers[-1].gain


class Teacher(keras.callbacks.Callback):
    """Raises the level of a `PyDataset`, or a variable that a `filter` reads."""

    def __init__(self, pupil: Any) -> None:
        super().__init__()
        self.pupil = pupil

    def on_epoch_end(self, epoch: int, logs: Logs = None) -> None:
        if isinstance(self.pupil, tf.Variable):
            self.pupil.assign_add(1)
        else:
            self.pupil.level += 1


class Annealer(EachBatch):
    """Increases a variable that the loss reads. It holds no reference to that variable."""

    def __init__(self, hook: str, increase: Callable[[], None]) -> None:
        super().__init__(hook)
        self.act = increase


def lambda_counter(model: keras.Model, counter: str, hook: str) -> keras.callbacks.Callback:
    steps = 0

    def with_closure(batch: int, logs: Logs) -> None:
        nonlocal steps
        steps += 1
        model.optimizer.learning_rate = rate_at(steps)

    def with_global(batch: int, logs: Logs) -> None:
        global global_steps
        global_steps += 1
        model.optimizer.learning_rate = rate_at(global_steps)

    function = with_closure if counter == "closure" else with_global
    return keras.callbacks.LambdaCallback(**{f"on_train_batch_{hook}": function})


def rate_setter(model: keras.Model, name: str, counter: str, hook: str) -> keras.callbacks.Callback:
    if name == "LambdaCallback":
        return lambda_counter(model, counter, hook)
    if name == "EpochCounter":
        return EpochCounter()
    if name == "SavedCounter":
        return SavedCounter(hook)
    if name == "ReduceLROnPlateau":
        # No epoch improves by this much, so the decisions do not depend on an absent worker.
        return keras.callbacks.ReduceLROnPlateau("loss", factor=0.7, patience=2, min_delta=1e6)
    if name == "LearningRateScheduler":
        return keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.9 * rate + epoch / 1000)
    classes = {
        "class": StepCounter,
        "init": InitializedStepCounter,
        "train_begin": ResettingStepCounter,
        "helper": DelegatingStepCounter,
        "model": ModelStepCounter,
        "iterator": IteratorStepCounter,
    }
    return classes[counter](hook)
