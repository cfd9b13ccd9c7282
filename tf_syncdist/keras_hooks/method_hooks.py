"""The replacements for methods of Keras' models and optimizers; `patches.py` lists them.

Each is given the original function before the original's arguments. It calls the original unchanged
unless the model or optimizer belongs to a strategy of this package; only saving covers all models.
"""

import contextlib
import contextvars
import functools
import inspect
import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.fit_results import private_copies
from tf_syncdist.checkpoints.model_saving.writers import writers
from tf_syncdist.errors import SyncDistError
from tf_syncdist.keras_hooks import building, keras_call
from tf_syncdist.keras_hooks.fit_hooks import FitHooks, hooks_of
from tf_syncdist.keras_hooks.frame_filter import filter_frames
from tf_syncdist.keras_hooks.inference_functions import AfterUpdate
from tf_syncdist.keras_hooks.keras_call import TRAINING_METHODS, KerasCall
from tf_syncdist.step import custom_optimizers, scaled_updates
from tf_syncdist.step.update import accumulating
from tf_syncdist.tf_internals import (
    epoch_iterators,
    graph_adapter,
    layer_adapter,
    optimizer_adapter,
    saving_adapter,
)
from tf_syncdist.tf_internals.known_code.keras_code import overridden_methods
from tf_syncdist.tf_internals.known_code.stock_optimizers import may_read_local_gradients
from tf_syncdist.tf_internals.number_variables import LOOP_ADVICE, MirroredNumber

# For a step that needs a static batch size, if the input does not tell its own.
_SOME_BATCH_SIZE = 2

# The strategies of this process that have several workers.
multi_worker_strategies: weakref.WeakSet = weakref.WeakSet()
# The call that has not reached Keras yet. Behind a library's wrapper, it meets a second patch.
_in_wrapper: contextvars.ContextVar[KerasCall | None] = contextvars.ContextVar(
    "tf_syncdist_in_wrapper", default=None
)


def for_our_models(replacement: Callable) -> Callable:
    """Decorates a Keras patch to get `FitHooks` as first argument; other strategies bypass it.

    The patch applies only under this package's strategies; otherwise Keras' original runs.
    """

    @functools.wraps(replacement)
    def call(original: Callable, owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        model = owner.model if isinstance(owner, keras.callbacks.Callback) else owner
        hooks = hooks_of(model.distribute_strategy)
        if hooks is None:
            return original(owner, *args, **kwargs)
        return replacement(hooks, original, owner, *args, **kwargs)

    return call


@filter_frames
def call_method(method: str, original: Callable, model: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Runs `fit`, `evaluate`, `predict` or an `_on_batch` method inside the strategy's hooks."""
    hooks = hooks_of(model.distribute_strategy)
    is_legacy = not isinstance(model, keras.Model)
    if hooks is None or (is_legacy and not hooks.supports_legacy_keras):
        if method in TRAINING_METHODS:
            check_scope(model.distribute_strategy, "a model")
        return original(model, *args, **kwargs)
    outer = _in_wrapper.get()
    if outer is not None and outer.model is model and outer.method == method:
        _in_wrapper.set(None)
        return original(model, *args, **kwargs)
    try:
        bound = _keras_signature(type(model), method).bind_partial(model, *args, **kwargs)
    except TypeError:
        return original(model, *args, **kwargs)  # Keras reports the mistake.
    if type(model).call is keras.Model.call:
        # Under a strategy, Keras builds a model by calling it. A model with a `train_step` but no
        # `call`, as many GANs are, was built together with its parts.
        model.built = True
    call = KerasCall(method, model, bound.arguments)
    call.check_input()
    with _in_wrapper.set(call), keras_call.in_progress(call), hooks.around(call):
        if method != "train_on_batch" or is_legacy:
            return _pass_on(original, bound, 1 + len(args))
        wants_dict, bound.arguments["return_dict"] = bound.arguments.get("return_dict"), True
        logs = hooks.batch_logs(model, _pass_on(original, bound, 1 + len(args)))
        return logs if wants_dict else getattr(model, layer_adapter.LOGS_IN_ORDER)(logs)


# Programs call some methods for each batch.
_signature = functools.cache(inspect.signature)
_KERAS_PACKAGES = ("keras.", "tf_keras.")


def _keras_signature(model_class: type, method: str) -> inspect.Signature:
    """Returns the signature of Keras' own method; a wrapper may take `(*args, **kwargs)`."""
    methods = (vars(owner)[method] for owner in model_class.__mro__ if method in vars(owner))
    of_keras = (m for m in methods if getattr(m, "__module__", "").startswith(_KERAS_PACKAGES))
    return next(s for s in map(_signature, of_keras) if "x" in s.parameters)


def _pass_on(original: Callable, bound: inspect.BoundArguments, positional: int) -> Any:
    """Calls `original`, keeping each argument positional or keyword as the user passed it.

    A wrapper may look for an argument among the keywords.
    """
    named = dict(bound.arguments)
    extra = named.pop("kwargs", {})
    args = [named.pop(name) for name in list(bound.signature.parameters)[:positional]]
    return original(*args, **named, **extra)


@for_our_models
def read_model(hooks: FitHooks, original: Callable, /, *args: Any, **kwargs: Any) -> Any:
    """Wraps Keras methods that read all weights, so that the strategy can update them first."""
    hooks.before_reading_model()
    return original(*args, **kwargs)


def make_inference_function(
    name: str,
    hooks: FitHooks,
    original: Callable,
    model: keras.Model,
    /,
    *args: Any,
    **kwargs: Any,
) -> Any:
    """Patches the method that creates the model's attribute `name`, and wraps each new function."""
    previous = getattr(model, name)
    result = original(model, *args, **kwargs)
    function, tracer = getattr(model, name), hooks.tracer
    may_defer = not tracer.capabilities.updates_at_once
    if function is not previous and (tracer.all_reduces_gradients or may_defer):
        as_inference = functools.partial(_as_inference, name.replace("function", "on_batch"), model)
        setattr(model, name, AfterUpdate(function, model, tracer, as_inference))
    return result


def _as_inference(method: str, model: keras.Model) -> contextlib.AbstractContextManager:
    """Returns a context that hides any training call in progress behind a call of `method`."""
    call = keras_call.current()
    if call is None or not call.trains:
        return contextlib.nullcontext()
    return keras_call.in_progress(KerasCall(method, model))


def save(original: Callable, /, model: Any, filepath: Any, *args: Any, **kwargs: Any) -> Any:
    """Wraps Keras' writers of models and weights, so that only complete files appear."""
    _before_saving(model)
    private_copies.drop(filepath)
    return writers.keras_file(original, model, filepath, *args, **kwargs)


def export(original: Callable, model: keras.Model, /, *args: Any, **kwargs: Any) -> Any:
    """The same for `Model.export`."""
    _before_saving(model)
    return writers.export(original, model, *args, **kwargs)


def _before_saving(model: Any) -> None:
    # Keras also saves layers, which have no strategy.
    if isinstance(model, keras.Model) and (hooks := hooks_of(model.distribute_strategy)):
        hooks.before_reading_model()


def load_model(original: Callable, /, filepath: Any, *args: Any, **kwargs: Any) -> Any:
    """Reads the version of a `ModelCheckpoint` file that belongs to this point of the script."""
    return original(private_copies.path_to_read(filepath), *args, **kwargs)


def load_weights(
    original: Callable, model: keras.Model, /, filepath: Any, *args: Any, **kwargs: Any
) -> Any:
    """The same for `Model.load_weights`."""
    return original(model, private_copies.path_to_read(filepath), *args, **kwargs)


@for_our_models
def final_logs(hooks: FitHooks, original: Callable, model: keras.Model, logs: Any) -> Any:
    """Patches Keras' reading of epoch-end logs, so that they are combined over all workers."""
    validated = hooks.validation_results(model)
    if validated is not None:
        return validated

    def read(logs: Any) -> Any:
        if call is not None and call.method == "fit" and hooks.worker.has_rounds:
            hooks.worker.epochs.synchronize()
            hooks.worker.logs.complete_kept()
        found = original(model, logs)
        return hooks.epoch_logs(model, logs) if found is logs else found

    call, resumable = keras_call.current(), hooks.resumable
    if not logs and hooks.driver is not None and call is not None and call.method == "fit":
        hooks.driver.check_epoch_without_logs()
    if resumable is not None and call is not None and call.method == "fit":
        return resumable.after_last_step(read, logs)
    return read(logs)


@for_our_models
def build(
    hooks: FitHooks,
    original: Callable,
    model: keras.Model,
    iterator: Any = None,
    data_batch: Any = None,
) -> None:
    """Replaces Keras' build before the first step; builds from the input's spec, not from a batch.

    Keras would read one and drop the iterator. A generator would lose that batch, a partly filled
    `cache()` might count as complete, and a `PyDataset`'s prefetched batches would come too early.
    """
    call = keras_call.current()
    if call is None or call.model is not model:
        raise SyncDistError(
            "Keras' original `fit` or `evaluate` was called without the strategy's wrapper, so "
            "the workers would not train together. Another library has probably replaced "
            "`keras.Model.fit` with a function that it saved earlier. Set that library up "
            "before you create the strategy, and call the method on the model."
        )
    if iterator is not None:
        _in_wrapper.set(None)
        is_read = call.first_batch is not None
        data_batch = call.first_batch if is_read else epoch_iterators.replica_spec(iterator)
    call.batch_spec = data_batch
    kind = "train" if call.trains else "test"
    own_size = call.replica_batch_size(hooks.tracer.replicas_in_update) or _SOME_BATCH_SIZE
    building.build_for_step(hooks.tracer, model, kind, data_batch, own_size)
    if iterator is not None and call.method == "fit" and hooks.driver is not None:
        call.epoch_iterator = iterator
        hooks.driver.share_files()


@for_our_models
def swap_exactly(_: FitHooks, original: Callable, callback: Any, optimizer: Any) -> None:
    """Patches `SwapEMAWeights` to swap weights and their averages without rounding errors.

    It uses the swap that Keras uses with other backends.
    """
    saving_adapter.swap_exactly(original, callback, optimizer)


def shuffle_arrays(original: Callable, data_adapter: Any, tensor: tf.Tensor) -> tf.Tensor:
    """Replaces the shuffle of array inputs by one that differs between epochs."""
    is_ours = keras_call.current() is not None
    return tf.random.shuffle(tensor) if is_ours else original(data_adapter, tensor)


def apply(
    original: Callable,
    optimizer: keras.optimizers.Optimizer,
    /,
    grads: Any,
    trainable_variables: Any = None,
    **kwargs: Any,
) -> Any:
    """Patches `Optimizer.apply`, so that the strategy checks and prepares the update first.

    AutoGraph converts the original as if the user's script called it.
    """
    variables = None if trainable_variables is None else list(trainable_variables)
    gradients = _begin_update(optimizer, list(grads), variables)
    with accumulating(optimizer), _for_custom_hooks(optimizer, gradients, variables) as given:
        return original(optimizer, given, variables, **kwargs)


@graph_adapter.own_code
def _for_custom_hooks(
    optimizer: keras.optimizers.Optimizer, gradients: list, variables: list | None
) -> contextlib.AbstractContextManager[list]:
    """Returns a context that yields the gradients, all-reduced if the optimizer needs that."""
    hooks = hooks_of(optimizer_adapter.strategy_of(optimizer))
    if hooks is None or not may_read_local_gradients(optimizer):
        return contextlib.nullcontext(gradients)
    variables = variables or optimizer_adapter.trained_by(optimizer)
    if len(variables) != len(gradients):
        return contextlib.nullcontext(gradients)  # Keras reports the mistake.
    return custom_optimizers.applying(hooks.tracer, optimizer, gradients, variables)


@graph_adapter.own_code
def apply_scaled(
    original: Callable,
    optimizer: keras.optimizers.LossScaleOptimizer,
    /,
    grads: Any,
    trainable_variables: Any = None,
) -> Any:
    """Patches `LossScaleOptimizer.apply`, so that the all-reduce can precede its overflow check."""
    hooks = hooks_of(optimizer_adapter.strategy_of(optimizer))
    if hooks is None:
        return original(optimizer, grads, trainable_variables)
    if hooks.tracer.site is not None:
        hooks.tracer.site.scales_loss = True
    variables = None if trainable_variables is None else list(trainable_variables)
    if overridden_methods(optimizer):
        hooks.tracer.updates.record_optimizer(optimizer)
    if may_read_local_gradients(optimizer):
        gradients = _begin_update(optimizer, list(grads), variables)
        reducing = _for_custom_hooks(optimizer, gradients, variables)
    else:
        reducing = scaled_updates.reducing_first(hooks.tracer, optimizer, list(grads), variables)
    with reducing as given:
        return original(optimizer, given, variables)


@graph_adapter.own_code
def _begin_update(
    optimizer: keras.optimizers.Optimizer, gradients: list, variables: list | None
) -> list:
    strategy = optimizer_adapter.strategy_of(optimizer)
    hooks = hooks_of(strategy)
    if hooks is None:
        check_scope(strategy, f"the optimizer {optimizer.name!r}", always=False)
        _check_variables_are_local(optimizer, variables)
        return gradients
    hooks.check_update(optimizer, variables or ())
    if variables is None and optimizer.built:
        variables = optimizer_adapter.trained_by(optimizer)
    return hooks.tracer.updates.begin(optimizer, gradients, variables or ())


def _check_variables_are_local(
    optimizer: keras.optimizers.Optimizer, variables: list | None
) -> None:
    """Raises a `ValueError` if an optimizer without a strategy gets a distributed variable."""
    if tf.distribute.has_strategy():
        return
    if variables is None and optimizer.built:
        variables = optimizer_adapter.trained_by(optimizer)
    values = (v.value if isinstance(v, keras.Variable) else v for v in variables or ())
    if any(isinstance(value, MirroredNumber) for value in values):
        raise ValueError(
            "A model from the strategy's scope needs an optimizer from that scope. Received: the "
            f"optimizer {optimizer.name!r} built outside of it. Create the optimizer within "
            f"`with strategy.scope():`. {LOOP_ADVICE}"
        )


def reset_default_graph(original: Callable, graphs: Any) -> None:
    """Skips the part of `clear_session` that would discard an open scope of our strategies."""
    if hooks_of(tf.distribute.get_strategy()) is None:
        original(graphs)


@graph_adapter.own_code
def clip(original: Callable, optimizer: keras.optimizers.Optimizer, /, grads: Any) -> Any:
    """Patches an optimizer to skip per-replica clipping if clipping follows the all-reduce."""
    hooks = hooks_of(optimizer_adapter.strategy_of(optimizer))
    is_postponed = hooks is not None and hooks.tracer.updates.clips_later(optimizer)
    return grads if is_postponed else original(optimizer, grads)


def check_scope(strategy: tf.distribute.Strategy, what: str, always: bool = True) -> None:
    """Raises a `ValueError` if a multi-worker job trains an object built outside of any scope.

    Args:
        strategy: The strategy of what is being trained.
        what: Describes it.
        always: Whether to raise even if the job has already trained something else.
    """
    is_outside = not tf.distribute.has_strategy() and strategy is tf.distribute.get_strategy()
    if is_outside and any(
        each.is_open and (always or not each.has_trained) for each in multi_worker_strategies
    ):
        raise ValueError(
            "The model and its optimizer must be created under the strategy's scope, or each "
            f"worker would train independently. Received: {what} built outside of any scope. Build "
            "and compile the model within `with strategy.scope():`. To train a separate model on "
            'each worker, use `with tf.distribute.OneDeviceStrategy("/cpu:0").scope():`'
        )
