"""Records one `fit` call, after giving its model the starting state of the reference run."""

import contextlib
import itertools
import logging
import weakref
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.verification.comparison.records import STATE, FitRecord, ModelSnapshot, sketch
from tf_syncdist.verification.script import model_state, randomness

# A few units in the last place of a float32, as another order of summation causes. Lower precisions
# round each product, so half a unit of theirs is enough.
_MIN_NUDGE = 3e-7

# A later `fit` call reuses the traced step, with the random operations of the earlier one.
_draws_of: weakref.WeakKeyDictionary[keras.Model, randomness.RandomDraws] = (
    weakref.WeakKeyDictionary()
)


class FitObserver(keras.callbacks.Callback):
    """Takes a snapshot after each step and epoch. Use it through `observing`.

    Args:
        record: Receives the observations.
        start_file: The .npz file with the variables before the first step.
        is_reference: Whether to write `start_file`. Otherwise the model is restored from it.
        nudge: 1 or -1 for a rounding control: each step then computes with weights that have
            rounding errors. The two signs give opposite errors, so that one of them crosses any
            threshold, such as that of a ReLU, which the workers' rounding has crossed.
    """

    def __init__(
        self, record: FitRecord, start_file: Path, is_reference: bool = False, nudge: int = 0
    ) -> None:
        super().__init__()
        self._record, self._start_file, self._is_reference = record, start_file, is_reference
        self._nudge = nudge
        self._random = np.random.default_rng(0)
        self._has_started = False
        self._epoch = 0
        self._logs: dict[str, np.ndarray] = {}
        # Each nudged weight, with its values before and after the nudge.
        self._nudged: list[tuple[keras.Variable, np.ndarray, np.ndarray]] = []

    @contextlib.contextmanager
    def observing(self, model: keras.Model, callbacks: Sequence[Any]) -> Iterator[list[Any]]:
        """Yields the callbacks for `model.fit`, which the caller must call in this context."""
        # The script's callbacks may add logs that differ by nature, such as durations.
        first = keras.callbacks.LambdaCallback(on_epoch_end=self._copy_logs)
        draws = _draws_of.setdefault(model, randomness.RandomDraws())
        with collecting_warnings(self._record), randomness.controlled(draws):
            yield [first, *callbacks, self]
        self._record.traits.has_controlled_draws = bool(draws.controlled)
        self._record.traits.uncontrolled_draws = sorted(draws.uncontrolled)

    def start(self) -> None:
        """Saves or restores the state of the built model, just before its first step."""
        if self._is_reference:
            model_state.save(self.model, self._start_file)
        else:
            model_state.restore(self.model, self._start_file)
        self._record.settings |= model_state.optimizer_settings(self.model)
        self._record.variables = model_state.describe(self.model)
        self._record.start = self._sketches(with_state=True)

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._epoch += 1

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        if self._has_started:
            self._add_rounding_errors()
        elif is_distributed(self.model) or self.model.train_function is None:
            # The strategy has built the model, or the model's own `fit` has no Keras step.
            self.start()
        else:
            self._start_after_tracing()
        self._has_started = True

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self._remove_rounding_errors()
        if not self._record.snapshots:
            # The step may have built an optimizer.
            self._record.variables = model_state.describe(self.model)
            loss = _numeric(logs).get("loss", np.zeros(0))
            self._record.first_loss = float(loss[0]) if loss.size == 1 else None
        # With `steps_per_execution`, Keras counts steps beyond the end of the epoch.
        step = min(batch + 1, (self.params or {}).get("steps") or batch + 1)
        # Workers combine moving averages and other layer state only at the end of an epoch.
        values = self._sketches(with_state=False)
        moment = f"step {step} of epoch {self._epoch}"
        self._record.snapshots.append(ModelSnapshot(moment, values, step=step))

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        # An input of unknown length ends in a step that has begun.
        self._remove_rounding_errors()
        values = self._sketches(with_state=True)
        moment = f"the end of epoch {self._epoch}"
        self._record.snapshots.append(ModelSnapshot(moment, values, self._logs))

    def on_train_end(self, logs: Any = None) -> None:
        # `use_ema` and `EarlyStopping` replace the weights after the last epoch.
        values = self._sketches(with_state=True)
        self._record.snapshots.append(ModelSnapshot("the end of fit", values))
        self._record.traits = model_state.traits_of(self.model, self._has_local_statistics)

    def _has_local_statistics(self, layer: keras.Layer) -> bool:
        if not is_distributed(self.model):
            return False
        return self.model.distribute_strategy.extended.tracer.batch_statistics.is_local(layer)

    def _copy_logs(self, epoch: int, logs: Any) -> None:
        self._logs = _numeric(logs)

    def _sketches(self, with_state: bool) -> dict[str, np.ndarray]:
        described = self._record.variables
        return {
            key: sketch(model_state.read(variable))
            for key, variable in model_state.variables_of(self.model).items()
            if key in described and (with_state or described[key].kind != STATE)
        }

    def _start_after_tracing(self) -> None:
        """Calls `start` between the trace of the first step and its execution.

        Without a strategy, that trace is what builds the model and its optimizer.
        """
        model, train = self.model, self.model.train_function

        def first_execution(iterator: Any) -> Any:
            model.train_function = train
            batches = list(itertools.islice(iterator, model.steps_per_execution))
            if not batches:
                raise StopIteration
            if not (model.run_eagerly or tf.config.functions_run_eagerly()):
                # Keras' own function keeps this trace, so the step is not traced twice.
                tf.function(lambda: train(batches[:1]), autograph=False).get_concrete_function()
            elif not model.built:
                # A model with its own `train_step` need not be callable.
                with contextlib.suppress(Exception):
                    model(keras.utils.unpack_x_y_sample_weight(batches[0])[0])
            self.start()
            self._add_rounding_errors()
            return train(batches)

        model.train_function = first_execution

    def _add_rounding_errors(self) -> None:
        if not self._nudge:
            return
        size = self._nudge * max(_MIN_NUDGE, model_state.compute_epsilon(self.model) / 2)
        for weight in self.model.trainable_weights:
            before = model_state.read(weight)
            errors = self._random.standard_normal(before.shape, np.float32)
            weight.assign(keras.ops.cast(before + before * size * errors, weight.dtype))
            self._nudged.append((weight, before, model_state.read(weight)))

    def _remove_rounding_errors(self) -> None:
        """Keeps only the errors' effect on the update; they may exceed a small update itself."""
        for weight, before, nudged in self._nudged:
            update = model_state.read(weight) - nudged
            weight.assign(keras.ops.cast(before + update, weight.dtype))
        self._nudged.clear()


@contextlib.contextmanager
def collecting_warnings(record: FitRecord) -> Iterator[None]:
    """Adds the warnings that tf_syncdist logs to a record."""
    logger, collector = logging.getLogger("tf_syncdist"), _Collector(record.warnings)
    logger.addHandler(collector)
    try:
        yield
    finally:
        logger.removeHandler(collector)


def is_distributed(model: keras.Model) -> bool:
    """Returns whether a model was created in the scope of one of this package's strategies."""
    classes = type(model.distribute_strategy).__mro__
    return any(cls.__module__.startswith("tf_syncdist.") for cls in classes)


def _numeric(logs: Any) -> dict[str, np.ndarray]:
    found = {}
    for name, value in (logs or {}).items():
        with contextlib.suppress(TypeError, ValueError):
            found[name] = sketch(np.asarray(value, np.float64))
    return found


class _Collector(logging.Handler):
    def __init__(self, messages: list[str]) -> None:
        super().__init__(logging.WARNING)
        self._messages = messages

    def emit(self, record: logging.LogRecord) -> None:
        self._messages.append(record.getMessage())
