"""Tells the strategy which Keras method is calling it, by wrapping methods of Keras.

Keras gives a strategy no way to know: fit, evaluate and predict distribute their input by the same
call, and each process prints a progress bar and decides to stop on its own.
"""

import contextlib
import contextvars
import dataclasses
import functools
import inspect
import math
import types
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.training.data import sharding
from tf_syncdist.training.data.iterators import WorkerDataset
from tf_syncdist.training.data.order.input_order import InputOrder, Inputs
from tf_syncdist.training.data.peeking import read_first
from tf_syncdist.training.data.py_datasets import OrderedPyDataset
from tf_syncdist.training.data.training_input import FitInput
from tf_syncdist.training.job.agreements import Stopping
from tf_syncdist.training.keras_hooks.shared_files import written_whole
from tf_syncdist.training.tf_internals import adapter, epoch_iterators
from tf_syncdist.training.tf_internals.adapter import wrap_once

_METHODS = ("fit", "evaluate", "predict", "train_on_batch", "test_on_batch", "predict_on_batch")
_TRAINING = ("fit", "train_on_batch")
_WITH_PROGRESS_BAR = ("fit", "evaluate", "predict")

# In place of an epoch: a fit does one batch of its last epoch.
ONLY_LOOK = -1


@dataclasses.dataclass(eq=False)
class KerasCall:
    """A call of one of Keras' methods in progress, whose arguments may be changed as it begins."""

    method: str
    model: Any
    arguments: dict[str, Any] = dataclasses.field(default_factory=dict)
    first_batch: Any = None
    # What Keras is told of a batch before the first run; `None` if it has not asked.
    batch_spec: Any = None
    # The order in which all workers read the inputs of a `fit`; `None` in a single process.
    order: InputOrder | None = None
    # Keeps callbacks from writing what worker 0 writes. Another thread may predict meanwhile.
    files: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)

    def __post_init__(self) -> None:
        self.data = self.arguments.get("x")
        # What is distributed already is not distributed again; the first input that is, is another.
        self.has_input = isinstance(self.data, tf.distribute.DistributedDataset)
        # Of arrays, how many examples Keras puts into a batch, and how many batches it makes.
        self.batch_size, self.batches = None, 0
        if self.method in _WITH_PROGRESS_BAR:
            self.batch_size, self.batches = _batches(self.arguments)

    @property
    def trains(self) -> bool:
        return self.method in _TRAINING

    @property
    def first_epoch(self) -> int:
        return self.arguments.get("initial_epoch") or 0

    @property
    def is_legacy(self) -> bool:
        return not isinstance(self.model, keras.Model)

    @property
    def is_standard(self) -> bool:
        """Whether the model trains by Keras' own train_step."""
        own = type(self.model).train_step is keras.Model.train_step
        return self.trains and own and "train_step" not in vars(self.model)

    def inputs(self) -> Inputs:
        """Returns what a `fit` is about to read."""
        given = [self.data, self.arguments.get("validation_data")]
        in_python = [x for x in given if isinstance(x, keras.utils.PyDataset | types.GeneratorType)]
        return Inputs(
            [x for x in given if isinstance(x, tf.data.Dataset)],
            has_python_source=bool(in_python),
            has_python_threads=any(getattr(x, "workers", 1) > 1 for x in in_python),
            is_per_worker=isinstance(self.data, tf.data.Dataset)
            and sharding.is_per_worker(self.data),
        )

    def fit_input(self) -> FitInput:
        """Returns how a `fit` reads its training input."""
        data = self.arguments.get("x")
        return FitInput(
            array_batches=None if self.batch_size is None else self.batches,
            py_dataset=data if isinstance(data, OrderedPyDataset) else None,
            steps_per_epoch=self.arguments.get("steps_per_epoch"),
            steps_per_execution=1 if self.is_legacy else int(self.model.steps_per_execution),
            is_legacy=self.is_legacy,
        )

    def hide_progress(self) -> None:
        """Turns the progress bar off, unless the program has asked for it."""
        if self.method in _WITH_PROGRESS_BAR and self.arguments.get("verbose", "auto") == "auto":
            self.arguments["verbose"] = 0

    def takes_training_input(self) -> bool:
        """Returns whether the input being distributed is that of training; true once per fit."""
        if self.method != "fit" or self.has_input:
            return False
        self.has_input = True
        return True

    def complete(self, dataset: tf.data.Dataset) -> tf.data.Dataset:
        """Returns the input with what Keras or tf.data leaves open settled.

        Only the first batch of a `tf.data` pipeline may tell the shapes by which a model is built.
        What Keras makes of a PyDataset does not end by itself where an epoch does, so that whoever
        reads ahead would stop the threads that fetch the next one.
        """
        if self.has_input or self.is_legacy:
            return dataset
        dataset = sharding.without_optionals(dataset)
        data = self.arguments.get("x")
        if isinstance(data, keras.utils.PyDataset) and data.num_batches is not None:
            return dataset.take(data.num_batches)
        builds = self.method != "predict" and isinstance(self.data, tf.data.Dataset)
        if builds and adapter.needs_batch(self.model, dataset.element_spec):
            self.first_batch, dataset = read_first(dataset, self.order)
        return dataset


_current: contextvars.ContextVar[KerasCall | None] = contextvars.ContextVar(
    "tf_syncdist_keras_call", default=None
)
_strategies: weakref.WeakSet = weakref.WeakSet()
_fits: weakref.WeakKeyDictionary[Any, Stopping] = weakref.WeakKeyDictionary()


def current() -> KerasCall | None:
    return _current.get()


def install(strategy: tf.distribute.Strategy) -> None:
    """Wraps Keras' methods, once, and takes note of a strategy of several workers.

    Models without one of our strategies see no difference.
    """
    if strategy.num_workers > 1:
        _strategies.add(strategy)
    wrap_methods(keras.Model, "_keras_call")
    wrap_for_ours(keras.Model, "get_weights", _look)
    wrap_for_ours(keras.Model, "export", _look)
    wrap_for_ours(keras.Model, "save", _save)
    wrap_for_ours(keras.Model, "save_weights", _save)
    wrap_for_ours(keras.Model, adapter.BUILD, _build)
    wrap_for_ours(keras.Model, adapter.METRICS_OR_LOGS, _common_logs)
    wrap_for_ours(keras.callbacks.SwapEMAWeights, adapter.SWAP, adapter.swap_exactly)
    wrap_once(keras.optimizers.Optimizer, "apply", _apply)
    wrap_once(keras.optimizers.Optimizer, adapter.CLIP, _clip)
    epoch_iterators.shuffle_arrays_anew(lambda: current() is not None)
    epoch_iterators.count_batches_of_shares()


def wrap_for_ours(owner: type, name: str, instead: Callable) -> None:
    """Wraps a method of models or callbacks where a model's strategy is one of this package."""

    def call(original: Callable, called: Any, /, *args: Any, **kwargs: Any) -> Any:
        model = called if isinstance(called, keras.Model) else called.model
        if hasattr(model.distribute_strategy, "_keras_call"):
            return instead(original, called, *args, **kwargs)
        return original(called, *args, **kwargs)

    wrap_once(owner, name, call)


def wrap_methods(model: type, handler: str) -> None:
    """Lets the methods of a class of models tell a strategy's `handler` of calls; done once."""
    for method in _METHODS:
        wrap_once(model, method, functools.partial(_tell, handler, method))
    if not isinstance(inspect.getattr_static(model, "stop_training", None), _StopTraining):
        model.stop_training = _StopTraining()


# Programs call some methods for each batch.
_signature = functools.cache(inspect.signature)


def _tell(
    handler_name: str, method: str, original: Callable, model: Any, /, *args: Any, **kwargs: Any
) -> Any:
    strategy = model.distribute_strategy
    handler = getattr(strategy, handler_name, None)
    if handler is None:
        if method in _TRAINING:
            check_scope(strategy, "a model")
        return original(model, *args, **kwargs)
    try:
        bound = _signature(original).bind_partial(model, *args, **kwargs)
    except TypeError:
        return original(model, *args, **kwargs)  # It says itself what is wrong.
    if type(model).call is keras.Model.call:
        # Under a strategy Keras wants to call a model before it is trained, to build it. One that
        # has a train_step but no `call`, as many GANs, is built by what made its parts.
        model.built = True
    call = KerasCall(method, model, bound.arguments)
    _check_input(call)
    token = _current.set(call)
    try:
        with handler(call):
            if method == "train_on_batch" and not call.is_legacy:
                return _train_on_batch(original, model, bound)
            return original(*bound.args, **bound.kwargs)
    finally:
        _current.reset(token)


def _train_on_batch(original: Callable, model: keras.Model, bound: inspect.BoundArguments) -> Any:
    """Returns the logs of the whole batch."""
    is_dict, bound.arguments["return_dict"] = bound.arguments.get("return_dict"), True
    logs = model.distribute_strategy._logs_of_batch(model, original(*bound.args, **bound.kwargs))
    return logs if is_dict else getattr(model, adapter.LOGS_IN_ORDER)(logs)


def _look(original: Callable, model: keras.Model, /, *args: Any, **kwargs: Any) -> Any:
    model.distribute_strategy._before_look()
    return original(model, *args, **kwargs)


def _save(original: Callable, model: keras.Model, /, *args: Any, **kwargs: Any) -> Any:
    """Has a file replaced only when all of the new one is written."""
    strategy = model.distribute_strategy
    try:
        bound = _signature(original).bind(model, *args, **kwargs)
    except TypeError:
        return original(model, *args, **kwargs)  # It says itself what is wrong.
    given = bound.arguments
    in_parts = given.get("zipped") is False or given.get("max_shard_size") is not None
    asks = not given.get("overwrite", True)
    if in_parts or asks or not strategy.is_open:
        # Keras writes a folder, or asks before it replaces a file; or the job has one worker.
        return _look(original, model, *args, **kwargs)
    with written_whole(given["filepath"], strategy.worker_index) as path:
        given["filepath"] = path
        return _look(original, *bound.args, **bound.kwargs)


def _common_logs(original: Callable, model: keras.Model, logs: Any) -> Any:
    strategy = model.distribute_strategy
    validated = strategy._results_of_validation(model)
    if validated is not None:
        return validated
    found = original(model, logs)
    return strategy._common_logs(model, logs) if found is logs else found


def _build(
    original: Callable, model: keras.Model, iterator: Any = None, data_batch: Any = None
) -> None:
    """Lets Keras build a model from a description of its input, without reading it.

    Under any strategy `fit` and `evaluate` read a first batch and drop the iterator. Nothing else
    would see that batch of a generator, a `cache()` that was being filled may count as complete,
    and what the threads of a PyDataset have fetched until then would come first in the next pass.
    """
    if iterator is not None:
        call = current()
        is_read = call.first_batch is not None
        data_batch = call.batch_spec = (
            call.first_batch if is_read else epoch_iterators.replica_spec(iterator)
        )
    try:
        original(model, data_batch=data_batch)
    except (TypeError, ValueError) as error:
        # A loss may count on the number of rows, which a step knows and this description does not.
        try:
            original(model, data_batch=tf.nest.map_structure(_with_rows, data_batch))
        except (TypeError, ValueError):
            raise error from None
    if iterator is not None and call.method == "fit":
        # Keras has accepted the input, and is about to tell callbacks of the model.
        model.distribute_strategy._share_files(call)


def _with_rows(spec: Any) -> Any:
    is_open = isinstance(spec, tf.TensorSpec) and spec.shape.rank and spec.shape[0] is None
    return tf.TensorSpec([2, *spec.shape[1:]], spec.dtype) if is_open else spec


def optimizers_of(model: Any) -> dict[str, keras.optimizers.Optimizer]:
    return {
        name.strip("_"): value
        for name, value in vars(model).items()
        if isinstance(value, keras.optimizers.Optimizer)
    }


def learning_rates(model: Any) -> list[tf.Variable]:
    optimizers = optimizers_of(model).values()
    return [v.value for o in optimizers for v in o.variables if v.name == "learning_rate"]


def _apply(
    original: Callable,
    optimizer: keras.optimizers.Optimizer,
    /,
    grads: Any,
    *args: Any,
    **kwargs: Any,
) -> Any:
    # An update outside of `strategy.run` stays on its worker, and Keras would make it without a
    # word. AutoGraph converts what is called here as if the user had called it.
    return original(optimizer, _checked(optimizer, list(grads)), *args, **kwargs)


@adapter.own_code
def _checked(optimizer: keras.optimizers.Optimizer, gradients: list) -> list:
    strategy = adapter.strategy_of(optimizer)
    if not hasattr(strategy, "_check_update"):
        check_scope(strategy, f"the optimizer {optimizer.name!r}", always=False)
        return gradients
    strategy._check_update(optimizer, gradients)
    return strategy._runs.weigh(optimizer, gradients)


@adapter.own_code
def _clip(original: Callable, optimizer: keras.optimizers.Optimizer, /, grads: Any) -> Any:
    runs = getattr(adapter.strategy_of(optimizer), "_runs", None)
    return grads if runs is not None and runs.clip_of(optimizer) else original(optimizer, grads)


def check_scope(strategy: tf.distribute.Strategy, what: str, always: bool = True) -> None:
    """Raises a `ValueError` if each worker would train something on its own for want of a scope.

    It was made outside of any scope, and there is a job of several workers, which, unless it
    `always` matters, has not trained anything together.
    """
    outside = not tf.distribute.has_strategy() and strategy is tf.distribute.get_strategy()
    if outside and any(s.is_open and (always or not s.has_trained) for s in _strategies):
        raise ValueError(
            "Expected a model that was built under the scope of the strategy of this job. "
            f"Received: {what} built outside of any scope, which every worker would train on its "
            "own. Build and compile it within `with strategy.scope():`; for a model that each "
            'worker is to train alone use `with tf.distribute.OneDeviceStrategy("/cpu:0").scope():`'
        )


def _check_input(call: KerasCall) -> None:
    name = "validation_data" if call.method == "fit" else "x"
    if isinstance(call.arguments.get(name), WorkerDataset):
        raise ValueError(
            f"Expected a dataset that is not distributed as `{name}` of `{call.method}`, because "
            "every worker evaluates and predicts all of it. Received: one that the strategy has "
            "distributed, of which each worker has a share. Pass the dataset that it was made of."
        )
    if call.arguments.get("class_weight") and call.has_input:
        raise ValueError(
            "Expected a dataset that is not distributed with `class_weight`, because Keras turns "
            "it into weights of examples before it distributes them. Received: one that the "
            "strategy has distributed. Pass the dataset that it was made of."
        )


def _batches(arguments: dict[str, Any]) -> tuple[int | None, int]:
    """Returns the size and the number of batches into which Keras cuts arrays, if there are any."""
    given = tuple(arguments.get(name) for name in ("x", "y", "sample_weight"))
    if not adapter.can_convert_arrays(given):
        return None, 0
    shapes = [array.shape for array in keras.tree.flatten(given) if array is not None]
    if not shapes or not len(shapes[0]):
        return None, 0  # Keras says itself what is wrong.
    examples = int(shapes[0][0])
    if arguments.get("validation_split") and arguments.get("validation_data") is None:
        examples = math.floor(examples * (1.0 - arguments["validation_split"]))
    steps = arguments.get("steps_per_epoch") or arguments.get("steps")
    size = arguments.get("batch_size") or (-(-examples // steps) if steps else 32)
    return size, -(-examples // size)


class FitCallback(keras.callbacks.Callback):
    """Meets the other workers where a fit begins and around each epoch, after all other callbacks.

    A strategy may begin with another epoch than the one that was asked for, as on a worker that has
    come later, or with `ONLY_LOOK` if the fit is over for the others.
    """

    def __init__(self, strategy: Any, call: KerasCall) -> None:
        super().__init__()
        self._strategy = strategy
        self._call = call

    def on_train_begin(self, logs: dict | None = None) -> None:
        epochs = self.params["epochs"]
        # Steps are as Keras counts them, whatever the input is.
        epoch = self._strategy._begin_fit(self._call, epochs, self.params.get("steps"))
        self._only_looks = epoch == ONLY_LOOK
        if self._only_looks:
            epoch = max(0, epochs - 1)
        if epoch is not None:
            # Keras reads it when all callbacks have been called.
            epoch_iterators.set_initial_epoch(self.model, min(epoch, epochs))

    def on_train_end(self, logs: dict | None = None) -> None:
        # The next fit is to begin with its own.
        epoch_iterators.set_initial_epoch(self.model, None)
        if self._only_looks:
            # Nothing has stopped the fit of the others, as far as the program is told.
            self.model.stop_training = False

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        if self._only_looks:
            self.model.stop_training = True
        elif self._strategy._fits_together:
            self._strategy._rates.after_batch()

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self._strategy._begin_epoch(self._call, epoch)

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        self._strategy._stopping.after_epoch()


@contextlib.contextmanager
def fitting(
    call: KerasCall,
    stopping: Stopping,
    first: keras.callbacks.Callback,
    last: keras.callbacks.Callback,
) -> Iterator[None]:
    """Puts two callbacks around those of a fit, and lets all workers stop it together."""
    model, callbacks = call.model, call.arguments.get("callbacks")
    with contextlib.ExitStack() as stack:
        if isinstance(callbacks, keras.callbacks.CallbackList):
            params = (callbacks.params or {}) | {"epochs": call.arguments.get("epochs", 1)}
            for callback in (first, last):
                callback.set_model(model)
                callback.set_params(params)
            # Keras takes such a list as it is, and the program may use it again.
            around = {"callbacks": [first, *callbacks.callbacks, last]}
            stack.enter_context(adapter.changed(callbacks, around))
        else:
            call.arguments["callbacks"] = [first, *tf.nest.flatten(callbacks or []), last]
        _fits[model] = stopping
        stack.callback(_fits.pop, model)
        yield
    # A program may ask after the fit; all workers have stopped alike. After an error nobody knows.
    vars(model)["stop_training"] = stopping.stopped


class _StopTraining:
    """`model.stop_training`: set, it is a wish; read, it says whether all workers stop now.

    No callback could do it: a signal handler or another thread may set it just before Keras looks.
    """

    def __get__(self, model: Any, owner: type) -> Any:
        if model is None:
            return self
        stopping = _fits.get(model)
        if stopping is not None:
            return stopping.stopped
        try:
            return vars(model)["stop_training"]
        except KeyError:
            raise AttributeError("stop_training") from None

    def __set__(self, model: Any, value: bool) -> None:
        vars(model)["stop_training"] = value
        stopping = _fits.get(model)
        if stopping is not None:
            stopping.wish(value)
