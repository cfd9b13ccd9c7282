"""Checkpoints and exact resume for custom training loops."""

import contextlib
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints import callback_state, input_settings
from tf_syncdist.checkpoints.backup_matching import CallIdentity
from tf_syncdist.checkpoints.backup_schedule import GRACE_SECONDS, SAVE_SECONDS, BackupOptions
from tf_syncdist.checkpoints.checkpointer import Checkpointer
from tf_syncdist.checkpoints.fingerprints.call_fingerprint import CallInputs
from tf_syncdist.checkpoints.fit_results import call_identity
from tf_syncdist.checkpoints.fit_results.training_result import TrainingResult
from tf_syncdist.checkpoints.result_keeper import CallDescription
from tf_syncdist.checkpoints.trainee import TrainingInput
from tf_syncdist.data.call_input import loop_inputs
from tf_syncdist.data.input_plan import InputStart
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.keras_hooks.loader_shield import shielding_loaders
from tf_syncdist.strategies.sync_replicas import SyncReplicasStrategy
from tf_syncdist.tf_internals import input_adapter, optimizer_adapter, variables
from tf_syncdist.worker.fit_lifecycle import Fit
from tf_syncdist.worker.hook_tracker import HookTracker

_HAS_VARIABLES = (keras.Layer, keras.optimizers.Optimizer, keras.metrics.Metric, keras.Variable)


class _TrackedObjects:
    """Exposes a custom loop's `tracked` objects to the checkpointer, as a `Trainee`."""

    def __init__(self, tracked: Sequence[Any]) -> None:
        for item in tracked:
            if not isinstance(item, _HAS_VARIABLES) and not hasattr(item, "get_backup_state"):
                raise ValueError(
                    "`tracked` must hold Keras models, optimizers, metrics or variables, or "
                    f"objects with `get_backup_state` and `set_backup_state`. "
                    f"Received: {item!r}."
                )
            if isinstance(item, keras.Layer | keras.optimizers.Optimizer) and not item.built:
                raise ValueError(
                    "Everything in `tracked` must be built, so that its variables can be restored. "
                    f"Received: {item.name!r}. Call its `build` method in the strategy's scope."
                )
        self._tracked = list(tracked)

    def _of_type(self, kind: Any) -> list[Any]:
        return [item for item in self._tracked if isinstance(item, kind)]

    def variables(self, optimizers: Mapping[str, Sequence[int]]) -> list[Any]:
        owners = self._of_type(keras.Layer | keras.optimizers.Optimizer)
        found = [*(v for owner in owners for v in owner.variables), *self._of_type(keras.Variable)]
        return list({id(variable): variable for variable in found}.values())

    def existing_variables(self) -> list[Any]:
        return self.variables({})

    def roots(self) -> list[Any]:
        return self._of_type(keras.Layer | keras.optimizers.Optimizer)

    def further_optimizers(self) -> dict[str, list[int]]:
        return {}

    def optimized_variables(self) -> list[Any]:
        optimizers = self._of_type(keras.optimizers.Optimizer)
        return [
            v for one in optimizers for v in (*one.variables, *optimizer_adapter.trained_by(one))
        ]

    def metric_variables(self) -> list[Any]:
        return [v for metric in self._of_type(keras.metrics.Metric) for v in metric.variables]

    def recurrent_states(self) -> list[tf.Variable]:
        return [
            v for model in self._of_type(keras.Layer) for v in variables.recurrent_states(model)
        ]

    def learning_rates(self) -> list[tf.Variable]:
        return [v.value for v in self.variables({}) if v.name == "learning_rate"]

    def gradient_scale(self) -> int:
        return 1

    def callbacks(self) -> list[Any]:
        return self._tracked


class ResumableLoop:
    """Checkpoints and resumes a custom training loop, as `BackupAndRestore` does for `fit`.

    `epochs` distributes the dataset, restores the newest backup, and continues at the batch after
    it. Backups are saved between two batches, and at SIGTERM. Every worker must run the same loop.

    Args:
        strategy: A `SyncReplicasStrategy`.
        directory: Directory for the backups. It can serve all loops of a script.
        tracked: What to save: built Keras models, optimizers, metrics and variables, and objects
            with the methods `get_backup_state()` and `set_backup_state(state)`.
        save_freq: "epoch" saves after each epoch. An integer also saves after that many steps.
        keep: How many backups are kept.
        delete_checkpoint: Whether to delete the backups when the script has succeeded.
        save_seconds: Also saves whenever this many seconds have passed since the last backup.
            `None` turns that off. Default: 600.
        grace_seconds: How long a worker may take to save after SIGTERM. Default: 25.

    Raises:
        ValueError: If an argument is invalid.

    Examples:
        >>> import keras, tempfile, tensorflow as tf
        >>> strategy = SyncReplicasStrategy()
        >>> with strategy.scope():
        ...     seen = keras.metrics.Sum()
        >>> loop = ResumableLoop(strategy, tempfile.mkdtemp(), tracked=[seen])
        >>> for epoch, batches in loop.epochs(tf.data.Dataset.range(8).batch(4), 2):
        ...     for batch in batches:
        ...         _ = strategy.run(seen.update_state, args=(batch,))
    """

    def __init__(
        self,
        strategy: SyncReplicasStrategy,
        directory: str | os.PathLike,
        tracked: Sequence[Any],
        save_freq: str | int = "epoch",
        keep: int = 1,
        delete_checkpoint: bool = True,
        save_seconds: float | None = SAVE_SECONDS,
        grace_seconds: float = GRACE_SECONDS,
    ) -> None:
        if not isinstance(strategy, SyncReplicasStrategy):
            raise ValueError(
                "`strategy` must be a `SyncReplicasStrategy`. Received: "
                f"strategy={type(strategy).__name__}."
            )
        self._strategy, self._worker = strategy, strategy._worker
        self._tracked = _TrackedObjects(tracked)
        self._options = BackupOptions(
            directory, save_freq, keep, delete_checkpoint, save_seconds, grace_seconds
        )

    def epochs(self, dataset: tf.data.Dataset, count: int) -> Iterator[tuple[int, Iterator[Any]]]:
        """Yields the number and the distributed batches of each epoch that is not complete yet.

        Take one training step for each batch. After an epoch's last batch, the metrics and the
        statistics of layers are combined, as by `strategy.synchronize()`. If the program leaves
        the loop early, the backups are kept.

        Args:
            dataset: The global batches of one epoch, not yet distributed.
            count: The total number of epochs.

        Raises:
            BackupError: If the directory cannot be listed or written, if all backups are damaged,
                or if the backup does not match `tracked` or the dataset.
        """
        lifecycle, setting = self._worker.lifecycle, self._strategy._hooks.setting
        result, identity = TrainingResult(setting, self._tracked), self._identity(dataset, count)
        with lifecycle.fitting(result, lambda: call_identity.label_of(identity.model)) as fit:
            result.state.begin()
            has_state = callback_state.has_state(self._tracked.callbacks())
            result.callbacks.begin(fit.start.is_late and has_state)
            arguments = {"x": dataset, "epochs": count}
            replicas, rates = self._strategy.num_replicas_in_sync, self._tracked.learning_rates()
            inputs = CallInputs(
                self._tracked.callbacks(), arguments, is_loop=True, replicas=replicas, rates=rates
            )
            call = CallDescription(identity, count, inputs)
            checkpointer = Checkpointer(self._options, setting, result.state, call, fit, result)
            tracker = HookTracker(self._worker, fit.decisions)
            with (
                tracker.sharing(result.callbacks),
                shielding_loaders(self._options.grace_seconds > 0),
                contextlib.closing(checkpointer),
            ):
                result.order = order = self._restore(checkpointer, fit, dataset, count)
                result.is_training = fit.result is None
                if fit.result is None:
                    yield from self._remaining_epochs(
                        checkpointer, tracker, fit, dataset, order, count
                    )
                lifecycle.end_training(fit)
                checkpointer.finish()
        checkpointer.keep_until_script_ends()

    def _identity(self, dataset: tf.data.Dataset, count: int) -> CallIdentity:
        shapes = [tuple(variable.shape) for variable in self._tracked.variables({})]
        data = [dataset, input_adapter.static_batch_size(dataset)]
        rates = variables.read(self._tracked.learning_rates())
        return call_identity.identify(shapes, data, count, rates)

    def _restore(
        self, checkpointer: Checkpointer, fit: Fit, dataset: tf.data.Dataset, count: int
    ) -> InputOrder:
        """Restores any backup and sets the start of `fit`; returns the order of the input."""
        checkpointer.load()
        inputs = loop_inputs(dataset)
        settings = {
            input_settings.BATCH_SIZE: input_adapter.static_batch_size(dataset),
            input_settings.BATCHES: max(int(dataset.cardinality()), 0) or None,
            input_settings.SOURCES: (inputs.outline and inputs.outline.size) or None,
        }
        order = self._strategy._hooks.order_of(inputs, fit, checkpointer.stored_order(settings))
        checkpointer.restore(count, TrainingInput(settings, order=order))
        fit.result = fit.result or checkpointer.stored_result(count)
        if order.start is not None and any(order.start):
            fit.resume(*order.start)
        return order

    def _remaining_epochs(
        self,
        checkpointer: Checkpointer,
        tracker: HookTracker,
        fit: Fit,
        dataset: tf.data.Dataset,
        order: InputOrder,
        count: int,
    ) -> Iterator[tuple[int, Iterator[Any]]]:
        first, steps = fit.start.epoch, fit.start.step
        start = InputStart(first, steps, is_resumed=bool(first or steps), is_late=fit.start.is_late)
        distributed = self._strategy._resumable_input(dataset, order, start)
        checkpointer.begin()
        for epoch in range(first, count):
            self._worker.lifecycle.begin_epoch(fit, epoch)
            tracker.before_epoch_begin(epoch)
            done = fit.start.steps_done(epoch)
            yield epoch, self._batches(checkpointer, tracker, distributed, order, epoch, done)
            tracker.after_hook()
            checkpointer.after_epoch(epoch + 1 >= count, count)
            if fit.decisions.stopped:
                return

    def _batches(
        self,
        checkpointer: Checkpointer,
        tracker: HookTracker,
        distributed: Any,
        order: InputOrder,
        epoch: int,
        steps: int,
    ) -> Iterator[Any]:
        tracker.after_hook()
        checkpointer.begin_epoch(epoch, steps)
        # The body may change such a state before its step.
        can_undo = not callback_state.has_state(self._tracked.callbacks())
        for step, batch in enumerate(distributed, start=steps + 1):
            tracker.before_batch_begin()
            checkpointer.begin_step(step - 1, step, can_undo)
            yield batch
            tracker.after_hook()
            order.marks.publish()
            checkpointer.after_step(step)
        self._strategy.synchronize()
        checkpointer.finish_without_steps()
        checkpointer.after_last_step()
        tracker.before_epoch_end()
