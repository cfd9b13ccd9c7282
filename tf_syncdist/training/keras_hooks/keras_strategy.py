"""What a strategy does when Keras calls it: where a fit begins, and what its end says."""

import contextlib
import functools
import re
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from keras.optimizers import LossScaleOptimizer

from tf_syncdist.cluster.interrupts import exit_status
from tf_syncdist.errors import ModelMismatchError, SyncDistError
from tf_syncdist.training.data import sharding
from tf_syncdist.training.data.batches import rows
from tf_syncdist.training.data.iterators import WorkerDataset
from tf_syncdist.training.data.order.agreement import OrderAgreement
from tf_syncdist.training.data.order.input_order import InputOrder, Inputs
from tf_syncdist.training.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.training.data.passes import Passes
from tf_syncdist.training.data.py_datasets import OrderedPyDataset
from tf_syncdist.training.data.training_input import JobInputs
from tf_syncdist.training.job.job_mixin import JobMixin
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.keras_hooks import (
    common_warnings,
    compiled_steps,
    legacy_keras,
    method_hooks,
    training_settings,
)
from tf_syncdist.training.keras_hooks.method_hooks import KerasCall
from tf_syncdist.training.keras_hooks.shared_files import SharedFiles
from tf_syncdist.training.losses import known_steps, loss_scale
from tf_syncdist.training.losses.loss_scale import LossScale
from tf_syncdist.training.metrics import combining, own_logs
from tf_syncdist.training.metrics.validation import Validation
from tf_syncdist.training.step.step_tracing import Runs
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.tf_internals import adapter, epoch_iterators
from tf_syncdist.training.tf_internals.number_variables import outside_of_run
from tf_syncdist.training.tf_internals.replicas import Lifted
from tf_syncdist.training.tf_internals.variables import variables_in_training

# Where two write into the files of one `cache(filename)`, one finds the lockfile of the other, or
# misses a part that the other has moved away.
_FILES_OF_CACHE = re.compile(r"lockfile|[Ee]xisting cache files|\.data-\d+-of-\d+")


class KerasStrategy(JobMixin, tf.distribute.Strategy):
    """What all strategies have in common: a job, and what happens around Keras' methods."""

    # How many of the user's batches a run of all workers takes.
    _batches_per_run = 1
    # How many pieces a batch has that workers share out in each step; 0 if each has its own.
    _pieces = 0
    # Whether workers take different rows of a batch, rather than whole batches.
    _slices_batches = True
    # Whether batches are dealt out whole, so that each worker makes only its own.
    _deals_batches = False
    # Whether run after run takes batch after batch.
    _has_batch_for_each_run = False
    # How much of the batch this worker has that `train_on_batch` was given.
    _share = 1.0
    # How many epochs of a fit were over when this worker came to it.
    _missed_epochs = 0
    # Divides what the current fit validates with.
    _validation: Validation | None = None

    def __init__(self, runs: Runs, devices: Sequence[str]) -> None:
        super().__init__(runs, devices)
        self._lifted = Lifted(self.run)
        if self._member is not None:
            self._files = SharedFiles(self._member.session, self._fits_together)
        method_hooks.install(self)
        compiled_steps.install()
        if self.worker_index:
            common_warnings.leave_to_worker_0()

    # Input.

    def experimental_distribute_dataset(
        self, dataset: tf.data.Dataset, options: tf.distribute.InputOptions | None = None
    ) -> Any:
        """Returns this worker's share of a dataset.

        Its batches are those of an update. Where models are averaged, they are those of a learner:
        with k learners in the job, an epoch of B batches has B / k steps, rounded up.

        Every worker must call this with the same pipeline; all then read it in the same order.
        Keras' `evaluate` and `predict` read the whole dataset. In a custom loop, do not distribute
        a dataset that only one worker evaluates.

        Args:
            dataset: The dataset.
            options: See `tf.distribute.InputOptions`.

        Raises:
            ValueError: If its batches cannot be divided.
        """
        call = method_hooks.current()
        if call is not None:
            dataset = call.complete(dataset)
        is_shared = call is None or call.takes_training_input()
        if is_shared and call is not None:
            dataset = self._prepare_input(call, dataset)
        if is_shared and not self._is_alone:
            share = self._share_of(dataset, call)
            if self._member is not None and self._fits_together:
                share.on_wait = self._controller.input.times.waited
            return share
        if call is None or call.is_legacy:
            return super().experimental_distribute_dataset(dataset, options)
        if call.method == "fit" and not is_shared and self._validation is not None:
            self._validation.data = dataset
        return self._read_alone(dataset, options)

    def _read_alone(
        self, dataset: tf.data.Dataset, options: tf.distribute.InputOptions | None = None
    ) -> Any:
        """Returns a dataset of which this worker's devices read all."""
        if len(self.extended.worker_devices) == 1:
            # As Keras reads it without a strategy: a distributed dataset has no optional parts.
            return dataset
        return super().experimental_distribute_dataset(dataset, options)

    def distribute_datasets_from_function(
        self,
        dataset_fn: Callable[[tf.distribute.InputContext], tf.data.Dataset],
        options: tf.distribute.InputOptions | None = None,
    ) -> Any:
        """Returns the dataset that `dataset_fn` makes for this worker.

        Args:
            dataset_fn: Called with a `tf.distribute.InputContext` that tells the truth: the
                number of input pipelines is that of all workers, backup workers included, and
                `get_per_replica_batch_size` divides by `num_replicas_in_sync`. Its dataset has
                batches of that size; a step takes one for each learner of this worker. The shares
                of workers may differ in length: who has come to the end of its own takes part no
                more, and where workers wait for one another, the input ends for all as soon as
                fewer than N have some left. In an elastic job it tells of one pipeline and one
                replica, since every worker needs whole batches.
            options: See `tf.distribute.InputOptions`.
        """
        if self._is_alone:
            return super().distribute_datasets_from_function(dataset_fn, options)
        place = (self.num_workers, self.worker_index, self.num_replicas_in_sync)
        dataset = dataset_fn(tf.distribute.InputContext(*() if self._pieces else place))
        ends = int(dataset.cardinality()) != tf.data.INFINITE_CARDINALITY
        passes = None
        if self._member is not None:
            dataset = sharding.in_order(dataset) if self._pieces else dataset
            inputs = Inputs([dataset], is_per_worker=not self._pieces)
            order = self._orders.for_loop(inputs, exchanges=bool(self._pieces))
            can_checkpoint = not (ends and self._fits_together)
            pipeline, count_steps = OrderedPipeline(order, dataset), self._job_inputs.count_steps
            passes = Passes(pipeline, count_steps, can_checkpoint=can_checkpoint)
        dataset, parts = self._grouped(dataset, ends)
        return WorkerDataset(dataset, None, self._begin_input, parts=parts, passes=passes)

    @functools.cached_property
    def _job_inputs(self) -> JobInputs:
        return JobInputs(self._member.session, self._controller)

    @functools.cached_property
    def _orders(self) -> OrderAgreement:
        session, count_steps = self._member.session, self._job_inputs.count_steps
        slices_batches = self._slices_batches and not self._deals_batches
        return OrderAgreement(session, count_steps, self._fits_together, slices_batches)

    def _order_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> InputOrder:
        """Returns the common order of a training input of `fit` or of a custom loop."""
        if call is not None and call.order is not None:
            return call.order
        return self._orders.for_loop(
            Inputs([dataset], is_per_worker=sharding.is_per_worker(dataset))
        )

    @property
    def _is_alone(self) -> bool:
        """Whether one model is trained, by this worker."""
        return self._member is None

    def _prepare_input(self, call: KerasCall, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Is called where a fit begins, before its input is divided; returns that input."""
        return dataset

    def _share_of(self, dataset: tf.data.Dataset, call: KerasCall | None) -> WorkerDataset:
        """Returns what this worker reads of a dataset that workers or learners share."""
        raise NotImplementedError

    def _grouped(self, dataset: tf.data.Dataset, ends: bool) -> tuple[tf.data.Dataset, int]:
        """Puts together what a run takes of a dataset that is all this worker's.

        Returns the input, and how many elements of it a run takes.
        """
        grouped = sharding.group(dataset, len(self.extended.worker_devices))
        return self._job_inputs.watch(grouped, ends), 1

    # Keras.

    def _epoch_of_chief(self, epoch: int | None) -> int | None:
        if self._member is None or not self._fits_together:
            return epoch
        return self._epochs.epoch_of_chief(self._stopping.fit, epoch)

    def _is_local(self) -> bool:
        call = method_hooks.current()
        return call is not None and not call.trains

    def _scale_of_losses(self, step: Callable, batch: tuple) -> LossScale | None:
        """Returns how losses add up in a run: in Keras' methods programs are plain ones."""
        call = method_hooks.current()
        if call is None or call.is_legacy:
            return None
        count = in_update = self._replicas_in_update
        if not call.trains:
            count = len(self.extended.worker_devices)
        if count == 1 or call.method.startswith("predict"):
            return LossScale(count, in_update)
        found = known_steps.found_of(
            self._runs,
            call.model,
            "train" if call.trains else "test",
            adapter.convert(step),
            (self._batch_like(batch[0]),),
            self._say,
        )
        scale, used = LossScale(count, in_update, found), method_hooks.optimizers_of(call.model)
        scale.is_narrow = any(isinstance(o, LossScaleOptimizer) for o in used.values())
        return scale

    def _say(self, text: str) -> None:
        if self._member is not None:
            self._controller.say_once(text)
        else:
            say(text)

    def _common_logs(self, model: Any, logs: Any) -> Any:
        """Returns the logs of an epoch's last run, which Keras takes, as all workers have them."""
        call = method_hooks.current()
        if self._member is None or call is None or call.method != "fit" or not logs:
            return logs
        return own_logs.common(model, logs, self._epochs.combined) if self._fits_together else logs

    def _logs_of_batch(self, model: keras.Model, logs: Any) -> Any:
        """Returns what `train_on_batch` has made of this worker's part as it is for all parts."""
        if not (self._runs.exchanges_gradients and isinstance(logs, dict)):
            return logs
        self._epochs.synchronize(compares=False)
        return own_logs.like(logs, own_logs.common(model, logs, self._epochs.combined))

    def _results_of_validation(self, model: keras.Model) -> dict[str, Any] | None:
        """Returns what all workers have come to, if each has computed a part."""
        call = method_hooks.current()
        is_test = call is not None and call.method == "evaluate"
        return self._validation.results(model) if is_test and self._validation else None

    def _check_update(
        self, optimizer: keras.optimizers.Optimizer, gradients: Sequence[Any] = ()
    ) -> None:
        """Raises a ValueError if an optimizer is about to update variables of this worker alone."""
        within = self._runs.site is not None or self._is_local()
        if self.is_open and not within and not adapter.in_symbolic_scope():
            raise outside_of_run(f"an update by the optimizer {optimizer.name!r}")
        self._runs.on_apply(optimizer)
        self._runs.on_gradients(gradients)

    @contextlib.contextmanager
    def _keras_call(self, call: KerasCall) -> Iterator[None]:
        if self._member is None:
            yield
            if call.method == "fit":
                self._end_fit()
            return
        if not self.is_chief:
            call.hide_progress()
        before = self._member.interrupted
        with self._prepare_training(call) if call.trains else self._prepare_test(call):
            try:
                with call.files:
                    yield
                self._controller.settle()
            except BaseException as e:
                self._member.failed = call.trains
                interrupted = None if before else self._member.interrupted
                if interrupted is not None and isinstance(e, Exception):
                    # An error for the step that was cut short hides the interrupt.
                    if interrupted is signal.SIGINT:
                        raise KeyboardInterrupt from None
                    raise SystemExit(exit_status(interrupted)) from None
                _check_cache(e)
                cause = self._controller.error
                if cause is not None and isinstance(e, tf.errors.OpError):
                    raise cause from None
                raise
            self._member.failed = False

    def _prepare_test(self, call: KerasCall) -> contextlib.AbstractContextManager:
        self._controller.settle()
        is_validation = epoch_iterators.is_validation(call.arguments)
        if is_validation:
            # All workers come to it. Most training functions have metrics, and reading these has
            # exchanged all that there is already.
            self._epochs.synchronize()
        if not call.method.startswith("predict"):
            self._epochs.forget_sums()
        if is_validation and self._validation is not None:
            given = call.arguments.get("x")
            call.files.enter_context(self._validation.divided(call.model, given))
        # Those of a fit are told already.
        return self._files.testing(None if is_validation else call.arguments.get("callbacks"))

    def _prepare_training(self, call: KerasCall) -> contextlib.AbstractContextManager:
        _check_model(call.model)
        if self._member.interrupted is not None:
            raise SyncDistError(
                "Expected a worker that takes part in the job. Received: one that was interrupted "
                f"by {self._member.interrupted.name}, so it takes part no more. Start the program "
                "again to train on; evaluate, predict and save still work."
            )
        own_logs.take_in(call.model, self._registry.knows)
        # TensorFlow's own errors for a mixture say nothing of the scope.
        for variable, name in variables_in_training(call.model):
            self._registry.check(variable, name)
        # Before Keras complains of the shapes of pieces.
        combining.check_rows_stay(_recurrent_states(call.model), self._why_rows_move())
        if call.method == "train_on_batch":
            self._take_from_batch(call.arguments)
            return contextlib.nullcontext()
        self._seeds.fold()
        first = keras.callbacks.LambdaCallback(
            on_epoch_end=lambda *_: self._epochs.synchronize(),
            on_train_end=lambda *_: self._end_fit(),
        )
        around = (first, method_hooks.FitCallback(self, call))
        if call.is_legacy:
            around = tuple(map(legacy_keras.adapted, around))
        self._stopping.begin_fit()
        self._agree_on_order(call)
        if self._fits_together and not call.is_legacy:
            validation = Validation(self, self._epochs, self._controller.say_once, call.order)
            call.files.enter_context(adapter.changed(self, {"_validation": validation}))
        return method_hooks.fitting(call, self._stopping, *around)

    def _begin_epoch(self, call: KerasCall, epoch: int) -> None:
        data, steps = call.arguments.get("x"), call.arguments.get("steps_per_epoch")
        if isinstance(data, OrderedPyDataset):
            batches, first = steps and steps * self._batches_per_run, epoch - self._missed_epochs
            # What it shuffles between epochs is to be as on the other workers.
            for missed in range(first, epoch) if first == call.first_epoch else ():
                data.begin_epoch(missed, batches)
                data.on_epoch_end()
            data.begin_epoch(epoch, batches, self._controller.run if self._fits_together else 0)
        if self._validation is not None:
            self._validation.epoch = epoch - call.first_epoch
        self._member.session.begin_epoch(self._stopping.fit, epoch, self._controller.run)
        if self._fits_together:
            self._controller.input.times.pause()
            rates = method_hooks.learning_rates(call.model)
            self._rates.begin_epoch(self._stopping.fit, rates)

    def _share_files(self, call: KerasCall) -> None:
        if self._member is None:
            return
        fit, callbacks = self._stopping.fit, call.arguments.get("callbacks")
        is_past = self._fits_together and self._is_past(fit)
        call.files.enter_context(self._files.fitting(fit, callbacks, is_past))

    def _agree_on_order(self, call: KerasCall) -> None:
        """Fixes the order of a fit's inputs, before Keras reads any of them."""
        session, fit = self._member.session, self._stopping.fit
        is_past = self._fits_together and self._is_past(fit)
        if self._fits_together and self._common_seed != session.job_seed:
            # This worker has restarted the service, which has since learned the job's seed.
            self._set_common_seed()
        call.order = order = self._orders.for_fit(call.inputs(), fit, is_past)
        call.files.callback(order.finish)
        arguments, data = call.arguments, call.arguments.get("x")
        if isinstance(data, keras.utils.PyDataset) and data.num_batches is not None:
            # A replayed step needs no batch, if each step takes the next one. But Keras' threads
            # start every epoch with the first batch, even in the middle of a pass.
            restarts = data.workers > 1 and arguments.get("steps_per_epoch")
            skips = self._has_batch_for_each_run and not (data.use_multiprocessing or restarts)
            ordered = OrderedPyDataset(
                data,
                order.seed,
                shuffles=bool(arguments.get("shuffle", True)),
                share=(self.worker_index, self.num_workers) if self._deals_batches else (0, 1),
                is_replayed=self._controller.replays if skips else None,
                share_random_state=order.share_python_state,
            )
            arguments.update(x=ordered, shuffle=False)

    def _converted(self, fn: Callable, args: tuple) -> Callable:
        """Returns a replica function as it is traced; XLA compiles what it can, if asked to."""
        converted = loss_scale.observed(self._runs, adapter.convert(fn))
        call = method_hooks.current()
        if call is None or not call.trains or fn != call.model.train_step:
            return self._divided(converted, compiles=False)
        # Where workers have not agreed at the start of a fit, each finds it by itself.
        why_not = self._why_not_compiled(call.model, self._batch_like(args[0]))
        scale = self._runs.loss_scale
        if scale is not None and scale.gathers and compiled_steps.compiles(call.model):
            why_not = why_not or ("" if self._pieces else "the loss needs the rows of all workers")
        if why_not:
            compiled_steps.give_up(call.model, why_not if self.is_chief else "")
        return self._divided(converted, compiled_steps.compiles(call.model))

    def _divided(self, step: Callable, compiles: bool) -> Callable:
        """Returns a step of which this worker computes its part; XLA `compiles` that, if asked."""
        if not compiles:
            return step
        return compiled_steps.compiled(method_hooks.current().model, step, self._runs.loss_scale)

    def _batch_like(self, batch: Any) -> Any:
        """Returns what tells how the batch of a replica looks: tensors, or their specs."""
        return adapter.select_replica(0, batch)

    def _why_not_compiled(self, model: Any, batch: Any) -> str:
        with tf.init_scope(), self._runs.at(TracedStep()), self._runs.scaling(None):
            return compiled_steps.why_not(model, batch, self)

    def _take_from_batch(self, arguments: dict[str, Any]) -> None:
        """Leaves this worker's share of the batch that `train_on_batch` is given."""
        if self._pieces:
            return
        # Backup workers are to see all pieces in turn. Else a worker's are always the same, as a
        # recurrent layer needs that keeps its states.
        turn = self._controller.run if self._aggregate < self.num_workers else 0
        index = (turn + self.worker_index) % self._aggregate
        self._share = rows.share_of_arrays(arguments.get("x"), index, self._aggregate)
        for name in ("x", "y", "sample_weight"):
            if arguments.get(name) is not None:
                arguments[name] = rows.piece_of_arrays(arguments[name], index, self._aggregate)

    def _before_look(self) -> None:
        """Is called before a whole model is read, as by `save`."""

    def _end_fit(self) -> None:
        """Is called after the last epoch of a fit, before other callbacks hear of its end."""

    def _is_past(self, fit: int) -> bool:
        """Returns whether the job was past a fit when this worker came to it."""
        started = self._member.session.wait_started()
        return started.in_progress and fit < started.epoch.fit

    def _begin_fit(self, call: KerasCall, epochs: int, steps_per_epoch: int | None) -> int | None:
        """Meets the others; returns where to begin if that is not where `fit` was told to."""
        model = call.model
        # Keras has made the metrics meanwhile.
        own_logs.take_in(model, self._registry.knows)
        started, fit = self._member.session.wait_started(), self._stopping.fit
        if self._is_past(fit):
            return sys.maxsize
        own = training_settings.settings_of(
            model, batch_size=call.batch_size, epochs=epochs, steps_per_epoch=steps_per_epoch
        )
        is_late = started.in_progress and fit == started.epoch.fit
        if self._pieces:
            # Who comes to a job with other data is to leave it alone.
            own |= training_settings.of_arrays(call.arguments, is_late or not self.worker_index)
        of_chief = self._files.settings_of_chief(fit, training_settings.packed(own), not is_late)
        difference = training_settings.first_difference(of_chief, own, self.worker_index)
        if is_late:
            if difference and self._pieces and self.worker_index:
                raise ModelMismatchError(
                    "Expected a worker that trains the same model in the same way as the job that "
                    f"it joins. Received: {difference}. Start the same program with the same "
                    "arguments and data, in the same order."
                )
            self._controller.start_at(started.epoch.run)
            self._missed_epochs = started.epoch.epoch - call.first_epoch
            return started.epoch.epoch
        self._missed_epochs = 0
        # All workers compile, or none: the slowest would set the pace. One says why not.
        why_not = self._why_not_compiled(model, call.batch_spec)
        place = self.num_workers - self.worker_index if why_not else 0
        chosen = [np.array(epoch_iterators.initial_epoch(model))]
        chosen += [v.numpy() for v in training_settings.statistics(model)]
        first, epoch, *statistics = self._epochs.begin_fit(fit, place, chosen, difference)
        training_settings.normalize_by(model, statistics)
        if first:
            compiled_steps.give_up(model, why_not if first == place else "")
        doubt = own_logs.doubt_without_graph(model)
        if doubt:
            self._controller.say_once(doubt)
        return int(epoch) or None


def _recurrent_states(model: Any) -> Iterator[tf.Variable]:
    """Yields what recurrent layers keep from batch to batch; Keras leaves it out of `variables`."""
    for layer in adapter.all_layers(model):
        if isinstance(layer, keras.layers.RNN) and layer.stateful:
            yield from (state.value for state in tf.nest.flatten(layer.states or ()))


def _check_cache(error: BaseException) -> None:
    """Raises a ValueError if workers have got into each other's way in the file of a cache."""
    if not isinstance(error, tf.errors.OpError):
        return
    if "IteratorGetNext" in str(error) and _FILES_OF_CACHE.search(str(error)):
        raise ValueError(
            "Expected a file of its own for what each worker caches. Received: a dataset whose "
            "`cache(filename)` names one that another worker, or another iterator, is writing. "
            'Use `cache(f"{filename}-{strategy.worker_index}")`, or `cache()` to keep it in memory.'
        ) from error


def _check_model(model: Any) -> None:
    if not isinstance(model, keras.Model) and getattr(model, "jit_compile", None) is True:
        raise ValueError(
            "Expected `jit_compile` to be False or None for a model of legacy Keras, because "
            "gradients leave a compiled step through Python, which XLA cannot do. Received: "
            "jit_compile=True. Compile the model with `model.compile(..., jit_compile=False)`."
        )
