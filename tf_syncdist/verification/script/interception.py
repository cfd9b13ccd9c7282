"""Intercepts `Model.fit`, and makes each call train for a few steps on the reference's batches."""

import functools
import inspect
import os
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.verification import internals
from tf_syncdist.verification.comparison.records import FitRecord, ProcessRecord, summary_of
from tf_syncdist.verification.plans import RunPlan, ScriptStopped
from tf_syncdist.verification.script import batches, data_digests, model_state, seeding, stand_ins
from tf_syncdist.verification.script.observer import FitObserver, is_distributed
from tf_syncdist.verification.script.skipped_epochs import CsvExtender, extend_history

# The second epoch shows what the end of the first one has changed.
_EPOCHS = 2

_SIGNATURE = inspect.signature(keras.Model.fit)
_DATA_ARGUMENTS = ("x", "y", "sample_weight")
_BATCHING_ARGUMENTS = ("class_weight", "batch_size", "steps_per_epoch")
_LIBRARIES = ("keras", "keras_hub", "keras_tuner", "tf_syncdist", "contextlib")
_LOCATION_FILE = "location"
# This warning would be about the replayed batches, and not about the script's input.
_SLOW_INPUT = "waited for input"


class FitInterceptor:
    """Shortens and records the `fit` calls of a script.

    Args:
        plan: The run.
        record: Receives the calls.
        folder: Where `record` is stored.
    """

    def __init__(self, plan: RunPlan, record: ProcessRecord, folder: Path) -> None:
        self._plan, self._record, self._folder = plan, record, folder
        self._wrapper: Callable[..., Any] | None = None
        self._is_fitting = False

    def install(self) -> None:
        """Wraps `Model.fit`. Subclasses that override it, as in KerasHub, end up calling it."""
        original = keras.Model.fit
        if original is self._wrapper:
            return

        @functools.wraps(original)
        def fit(model: keras.Model, *args: Any, **kwargs: Any) -> Any:
            if self._is_fitting:
                return original(model, *args, **kwargs)
            bound = _SIGNATURE.bind(model, *args, **kwargs)
            bound.apply_defaults()
            _, *arguments = bound.arguments.items()
            return self._fit(functools.partial(original, model), model, dict(arguments))

        keras.Model.fit = self._wrapper = fit

    def stop_other_training(self) -> None:
        """Stops the script when it trains without `fit`, which cannot be shortened."""
        for owner, name, reason in (
            (keras.optimizers.Optimizer, "apply", stand_ins.CUSTOM_LOOP),
            (
                keras.Model,
                "train_on_batch",
                "the script trains with `train_on_batch`, and only `fit` can be compared",
            ),
        ):
            internals.Seam(owner, name).replace(functools.partial(self._only_in_fit, reason))

    def _only_in_fit(self, reason: str, original: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            self._require_fit(reason)
            return original(*args, **kwargs)

        return call

    @tf.autograph.experimental.do_not_convert
    def _require_fit(self, reason: str) -> None:
        if not self._is_fitting:
            raise ScriptStopped(reason)

    def _fit(self, fit: Callable[..., Any], model: keras.Model, arguments: dict[str, Any]) -> Any:
        record = self._new_record(model)
        self._is_fitting = True
        try:
            with seeding.around_fit(record.number, _are_arrays(arguments["x"])):
                history = self._train(fit, model, arguments, record)
        except Exception as error:
            record.problem = f"`fit` raised {summary_of(error)}"
            self._record.add(record, self._folder)
            raise
        finally:
            self._is_fitting = False
        record.warnings = [text for text in record.warnings if _SLOW_INPUT not in text]
        self._record.add(record, self._folder)
        if record.number == self._plan.last_fit:
            raise ScriptStopped
        if isinstance(history, keras.callbacks.History) and not model.stop_training:
            extend_history(history, arguments["epochs"], arguments["validation_freq"])
        return history

    def _new_record(self, model: keras.Model) -> FitRecord:
        plan, location = self._plan, _location()
        if not plan.num_workers and is_distributed(model):
            raise ScriptStopped(
                "the script imports its strategy from an internal module, so it cannot run in "
                "plain Keras. Use `tf_syncdist.SyncReplicasStrategy`"
            )
        if not plan.is_reference:
            record = FitRecord(location, self._corresponding_call(location))
            if plan.num_workers and not is_distributed(model):
                record.problem = (
                    "the model is not distributed. Create a `tf_syncdist.SyncReplicasStrategy`, "
                    "and build and compile the model in its scope"
                )
            return record
        number = len(self._record.fits)
        if number >= plan.max_fits:
            raise ScriptStopped(
                f"the script calls `fit` more than {plan.max_fits} times. Raise --max_fits to "
                "compare more calls"
            )
        plan.fit_folder(number).mkdir(parents=True)
        (plan.fit_folder(number) / _LOCATION_FILE).write_text(location)
        return FitRecord(location, number)

    def _corresponding_call(self, location: str) -> int:
        """Returns the reference's next call from the same line; a worker may skip the chief's."""
        later = {}
        number = self._record.fits[-1].number + 1 if self._record.fits else 0
        while (path := self._plan.fit_folder(number) / _LOCATION_FILE).exists():
            later[number] = path.read_text()
            number += 1
        if not later:
            raise ScriptStopped(f"the `fit` call at {location} is not made in plain Keras")
        return next((number for number, text in later.items() if text == location), min(later))

    def _train(
        self,
        fit: Callable[..., Any],
        model: keras.Model,
        arguments: dict[str, Any],
        record: FitRecord,
    ) -> Any:
        folder = self._plan.fit_folder(record.number)
        first_epoch, epochs = arguments["initial_epoch"], arguments["epochs"]
        record.settings["epochs"] = str(epochs)
        self._read_input(model, arguments, record)
        data, record.batch_sizes = batches.replay(folder / "training")
        validation = None
        if (folder / "validation").exists():
            validation, _ = batches.replay(folder / "validation")
        plan = self._plan
        observer = FitObserver(record, folder / "start.npz", plan.is_reference, plan.nudge)
        given = _without_backups(arguments["callbacks"])
        with observer.observing(model, [*given, CsvExtender(given, epochs)]) as callbacks:
            return fit(
                x=data,
                validation_data=validation,
                initial_epoch=first_epoch,
                epochs=min(epochs, first_epoch + _EPOCHS),
                shuffle=False,
                verbose=arguments["verbose"],
                callbacks=callbacks,
            )

    def _read_input(self, model: keras.Model, arguments: dict[str, Any], record: FitRecord) -> None:
        """Records how the script batches its input. The reference run also stores the batches."""
        is_reference, folder = self._plan.is_reference, self._plan.fit_folder(record.number)
        data = tuple(arguments[name] for name in _DATA_ARGUMENTS)
        if self._plan.nudge or isinstance(data[0], tf.distribute.DistributedDataset):
            return
        validation = arguments["validation_data"]
        if arguments["validation_split"] and validation is None:
            data, validation = internals.split_validation(data, arguments["validation_split"])
        # An epoch must reach an update.
        count = max(self._plan.steps, model_state.steps_per_update(model))
        training = batches.sample(
            count,
            is_reference,
            **dict(zip(_DATA_ARGUMENTS, data, strict=True)),
            **{name: arguments[name] for name in _BATCHING_ARGUMENTS},
            shuffle=arguments["shuffle"],
        )
        known = {"batch size": training.batch_size, "steps per epoch": training.steps}
        record.settings |= {name: str(value) for name, value in known.items() if value}
        if not is_reference:
            record.data = data_digests.of_sources(data)
            record.data += data_digests.of_shards(data[0])
            if not (record.data or isinstance(data[0], tf.data.Dataset)):
                record.python_batch = data_digests.of_sources(training.batches[:1])
            return
        if not training.batches:
            raise ScriptStopped(f"the input of the `fit` call at {record.location} is empty")
        record.lacks_last_batch = training.lacks_last_batch
        training.save(folder / "training")
        if validation is not None:
            data = keras.utils.unpack_x_y_sample_weight(validation)
            batches.sample(
                self._plan.steps,
                True,
                **dict(zip(_DATA_ARGUMENTS, data, strict=True)),
                batch_size=arguments["validation_batch_size"] or arguments["batch_size"],
                steps_per_epoch=arguments["validation_steps"],
            ).save(folder / "validation")


def _are_arrays(x: Any) -> bool:
    return all(hasattr(leaf, "shape") for leaf in keras.tree.flatten(x))


def _location() -> str:
    """Returns the innermost line of the script that leads to the `fit` call."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package not in _LIBRARIES and frame.f_code.co_name != "fit":
            return f"{os.path.basename(frame.f_code.co_filename)}:{line}"
    return "an unknown line"


def _without_backups(callbacks: Any) -> list[Any]:
    """Drops Keras' and this package's `BackupAndRestore`, which would skip completed epochs."""
    if isinstance(callbacks, keras.callbacks.CallbackList):
        callbacks = callbacks.callbacks
    return [
        callback
        for callback in keras.tree.flatten(callbacks or [])
        if "BackupAndRestore" not in (cls.__name__ for cls in type(callback).__mro__)
    ]
