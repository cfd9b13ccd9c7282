"""The only place that imports private parts of TensorFlow and Keras.

Every use below says why no public way exists. Tried with TensorFlow 2.18 to 2.22 and Keras 3.10 to
3.16; with another version that has moved one of them, the error names what has moved.
"""

import collections
import contextlib
import functools
import importlib
import threading
import types
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.errors import UnsupportedVersionError


class CountedBatches:
    """Keras' data adapter, with another number of batches in an epoch."""

    def __init__(self, data_adapter: Any, num_batches: int | None) -> None:
        self._adapter = data_adapter
        self.num_batches = num_batches

    def __getattr__(self, name: str) -> Any:
        return getattr(self._adapter, name)


def wrap_once(owner: Any, name: str, instead: Callable[..., Any]) -> None:
    """Has `instead` called in place of a method, and given that method before its arguments."""
    original = getattr(owner, name)
    if not hasattr(original, "_tf_syncdist"):

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            return instead(original, *args, **kwargs)

        vars(call)["_tf_syncdist"] = True
        setattr(owner, name, call)


@contextlib.contextmanager
def changed(owner: object, attributes: Mapping[str, Any]) -> Iterator[None]:
    """Gives an object other attributes for a while, in place of its own or its class' ones."""
    own = vars(owner)
    before = {name: own[name] for name in attributes if name in own}
    own.update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            own.pop(name, None)
        own.update(before)


class _Here(threading.local):
    """What is called in place of methods on this thread."""

    def __init__(self) -> None:
        self.instead: dict[tuple[Any, str], Callable[..., Any]] = {}


_here, _replacing = _Here(), threading.Lock()
# How many threads have replaced a method.
_replaced: collections.Counter[tuple[Any, str]] = collections.Counter()


@contextlib.contextmanager
def replaced_here(owner: Any, name: str, instead: Callable[..., Any]) -> Iterator[None]:
    """Has `instead` called in place of a method for a while, on this thread only.

    It is given that method before its arguments.
    """
    key = (owner, name)
    with _replacing:
        if not _replaced[key]:
            setattr(owner, name, _for_each_thread(key, vars(owner)[name]))
        _replaced[key] += 1
    before = _here.instead.get(key)
    _here.instead[key] = instead if before is None else functools.partial(_around, instead, before)
    try:
        yield
    finally:
        _here.instead.pop(key)
        if before is not None:
            _here.instead[key] = before
        with _replacing:
            _replaced[key] -= 1
            if not _replaced[key]:
                setattr(owner, name, vars(owner)[name].original)


def _around(inner: Callable, outer: Callable, original: Callable, /, *args: Any, **how: Any) -> Any:
    return inner(functools.partial(outer, original), *args, **how)


def _for_each_thread(key: tuple[Any, str], original: Callable[..., Any]) -> Callable[..., Any]:
    @own_code
    def call(*args: Any, **kwargs: Any) -> Any:
        found = _here.instead.get(key)
        return original(*args, **kwargs) if found is None else found(original, *args, **kwargs)

    call.original = original
    return call


if keras.config.backend() != "tensorflow":
    raise UnsupportedVersionError(
        "Expected Keras with the backend 'tensorflow', because the strategies are those of "
        f"tf.distribute. Received: the backend {keras.config.backend()!r}. Set the environment "
        'variable KERAS_BACKEND=tensorflow on every task, or "backend" in ~/.keras/keras.json.'
    )


def _private(owner: Any, name: str) -> Any:
    """Returns something private of a module or an object, or says that it has moved."""
    try:
        return getattr(importlib.import_module(owner) if isinstance(owner, str) else owner, name)
    except (ImportError, AttributeError):
        kind = owner if isinstance(owner, type) else type(owner)
        place = owner if isinstance(owner, str) else f"{kind.__module__}.{kind.__name__}"
        library = "TensorFlow" if place.startswith("tensorflow.") else "Keras"
        version = keras.__version__ if library == "Keras" else tf.__version__
        raise UnsupportedVersionError(
            f"tf_syncdist uses `{place}.{name}`, which {library} {version} does not have. Install "
            f"a version of {library} that setup.cfg of tf_syncdist names."
        ) from None


def _seam(owner: Any, name: str) -> str:
    """Returns the name of something private, or says that it has moved."""
    _private(owner, name)
    return name


# `tf_convert` is what Strategy.run applies to a replica function; it has to be applied before a
# tf.function of our own hides the caller's AutoGraph status.
_AUTOGRAPH = "tensorflow.python.autograph"
_control_status_ctx = _private(f"{_AUTOGRAPH}.core.ag_ctx", "control_status_ctx")
_ControlStatusCtx = _private(f"{_AUTOGRAPH}.core.ag_ctx", "ControlStatusCtx")
_Status = _private(f"{_AUTOGRAPH}.core.ag_ctx", "Status")
_tf_convert = _private(f"{_AUTOGRAPH}.impl.api", "tf_convert")

# Keeps AutoGraph from converting a method of ours that a tf.function calls. Unlike
# tf.autograph.experimental.do_not_convert, it leaves the status as it is for the user's functions
# that the method calls.
own_code: Callable[[Callable], Callable] = _private(f"{_AUTOGRAPH}.impl.api", "autograph_artifact")

# The batch size that a tf.data pipeline was given; public code reads element_spec only, which says
# None as soon as a last partial batch is possible. And sharding by files, which a user can ask for.
_DATA = "tensorflow.python.data.experimental.ops.distribute"
_compute_batch_size = _private(_DATA, "compute_batch_size")
_AutoShardDataset = _private(_DATA, "_AutoShardDataset")

# Determinism can be asked for in a public way, but not whether somebody has.
is_op_determinism_enabled: Callable[[], bool] = _private(
    "tensorflow.python.framework.config", "is_op_determinism_enabled"
)

# What a dataset was zipped of, which no public name tells.
_OPS = "tensorflow.python.data.ops"
_UnchangedDataset = _private(f"{_OPS}.dataset_ops", "UnaryUnchangedStructureDataset")
_ZipDataset = _private(f"{_OPS}.zip_op", "_ZipDataset")

# Elements of datasets as the tensors that their functions take and return. Functions are added
# under other names to draw other random numbers, and generators' states are copied beside whatever
# strategy makes variables now.
_STRUCTURE = "tensorflow.python.data.util.structure"
to_flat_tensors = _private(_STRUCTURE, "to_tensor_list")
from_flat_tensors = _private(_STRUCTURE, "from_compatible_tensor_list")
plain_variable = _private("tensorflow.python.ops.resource_variable_ops", "ResourceVariable")

# tf.distribute.StrategyExtended is public, but an implementation with mirrored variables is not.
MirroredExtended = _private("tensorflow.python.distribute.mirrored_strategy", "MirroredExtended")

# PerReplica values cannot be made in a public way, nor can nests of them be taken apart.
_regroup = _private("tensorflow.python.distribute.distribute_utils", "regroup")
select_replica = _private("tensorflow.python.distribute.distribute_utils", "select_replica")
_PerReplicaSpec = _private("tensorflow.python.distribute.values", "PerReplicaSpec")

# The Python functions that graphs call. `tf.numpy_function` makes each result an array anew, for
# which it parses NumPy's version number: 40 us for each gradient of each step. Only functions of
# the class that tf.py_function uses are called as they are.
_SCRIPTS = "tensorflow.python.ops.script_ops"
_FUNCTIONS = _private(_SCRIPTS, "_py_funcs")
_EagerFunc = _private(_SCRIPTS, "EagerFunc")
_BY_TOKEN = _seam(_FUNCTIONS, "_funcs")

# TensorFlow's threads look for work for a while before they sleep. Only the configuration tells
# them not to, and the context has been made when this package is imported.
_context = _private("tensorflow.python.eager.context", "context")
_CONFIG, _HAS_BEGUN = _seam(_context(), "_config"), _seam(_context(), "_initialized")

# Sums over GPUs get numbers where a function is called, which fails in a condition, as in any step.
_Launcher = _private("tensorflow.python.distribute.cross_device_utils", "CollectiveReplicaLauncher")

# How variables tell what they are; tf.VariableSynchronization is public, the classes are not.
SyncOnReadVariable = _private("tensorflow.python.distribute.values", "SyncOnReadVariable")
MirroredVariable = _private("tensorflow.python.distribute.values", "MirroredVariable")

# A function that was traced once can be called with the variables of any learner.
_ConcreteFunction = _private(
    "tensorflow.python.eager.polymorphic_function.concrete_function", "ConcreteFunction"
)
_CALL_FLAT = _seam(_ConcreteFunction, "_call_flat")

# Keras takes the number of batches of an epoch from the user's dataset, and asks no strategy.
_EpochIterator = _private("keras.src.backend.tensorflow.trainer", "TFEpochIterator")

# What Keras takes for arrays, and how it takes rows of them: data frames and sparse matrices have
# other ways than NumPy's.
_DATA_ADAPTERS = "keras.src.trainers.data_adapters"
can_convert_arrays = _private(f"{_DATA_ADAPTERS}.array_data_adapter", "can_convert_arrays")
_convert_to_sliceable = _private(f"{_DATA_ADAPTERS}.array_slicing", "convert_to_sliceable")

# Keras 3.16.0 shuffles arrays with the same seed in every epoch; others have no such method.
_ArrayDataAdapter = _private(f"{_DATA_ADAPTERS}.array_data_adapter", "ArrayDataAdapter")

# Keras builds models of a strategy from a first batch, which it reads and throws away.
BUILD = _seam(keras.Model, "_maybe_symbolic_build")

# Whether a graph is one that XLA compiles; it has no clock.
_in_xla = _private("tensorflow.python.ops.control_flow_util", "GraphOrParentsInXlaContext")

# Whether Keras only wants to know shapes; it reads variables in a graph that nobody executes.
in_symbolic_scope = _private("keras.src.backend.common.symbolic_scope", "in_symbolic_scope")

# Keras' optimizers say in no public way that they are about to update variables, or that they ask
# whether gradients are finite; the names of the methods that they hand to tf.distribute do.
UPDATE_STEP = _seam(keras.optimizers.Optimizer, "_distributed_tf_update_step")
CHECK_FINITE = _seam(keras.optimizers.LossScaleOptimizer, "check_finite")
APPLY_FINITE = _seam(keras.optimizers.LossScaleOptimizer, "_stateful_handle_finite_grads")

# Keras' checkpoints decide and save in one method, and a worker that leaves the file to another one
# is to decide all the same.
SAVE_CHECKPOINT = _seam(keras.callbacks.ModelCheckpoint, "_save_model")
_DECIDE = _seam(keras.callbacks.ModelCheckpoint, "_should_save_model")
_FILE_PATH = _seam(keras.callbacks.ModelCheckpoint, "_get_file_path")

# How SwapEMAWeights swaps under TensorFlow, and with every other backend.
SWAP = _seam(keras.callbacks.SwapEMAWeights, "_tf_swap_variables")
_SWAP_EXACTLY = _seam(keras.callbacks.SwapEMAWeights, "_backend_swap_variables")

# Where Python's numbers become tensors. What a number has to say for itself is asked too late, when
# it is no longer known of which type the tensor is to be.
CONVERSIONS = _private("tensorflow.python.framework", "tensor_conversion_registry")
_seam(CONVERSIONS, "convert")

# What AutoGraph calls for conditions, and so does tf.cond.
CONDITIONS = _private("tensorflow.python.ops", "cond")

# What `tf.function` makes has no public class.
FUNCTION = type(tf.function(lambda: None))

# A graph that is not to become a function as a whole.
FuncGraph = _private("tensorflow.python.framework.func_graph", "FuncGraph")

# A gradient that another tape records is a part of what is learnt. Tapes tell nobody.
_is_recorded = _private("tensorflow.python.eager.record", "could_possibly_record")
_IS_RECORDING = _seam(tf.GradientTape(), "_recording")

# Keras divides by the number of replicas what it has reduced itself, and nothing else.
LOSSES = _private("keras.src.losses", "loss")
SCALE_LOSS = _seam("keras.src.losses.loss", "scale_loss_for_distribution")
UNSCALE_LOSS = _seam("keras.src.losses.loss", "unscale_loss_for_distribution")
# And what it divides a loss by, if there are masks or weights, is known only where it does so.
REDUCE_LOSS = _seam("keras.src.losses.loss", "reduce_weighted_values")
apply_mask = _private("keras.src.losses.loss", "apply_mask")
COMPILED_LOSSES = _private("keras.src.trainers.compile_utils", "CompileLoss")

# After an epoch Keras takes the metrics, or the last step's logs if these have other keys.
METRICS_OR_LOGS = _seam(keras.Model, "_get_metrics_result_or_logs")


def convert(fn: Callable) -> Callable:
    """Returns a replica function converted by AutoGraph as its caller's status asks for."""
    return _tf_convert(fn, _control_status_ctx(), convert_by_default=False)


def call_in_place(_: Callable, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Stands for the call of a tf.function: calls what that traces, converted by AutoGraph."""
    status = _ControlStatusCtx(_Status.ENABLED)
    return _tf_convert(function.python_function, status, convert_by_default=True)(*args, **kwargs)


class _CalledAsItIs(_EagerFunc):
    def __init__(self, fn: Callable[..., list[np.ndarray]]) -> None:
        self._fn = fn

    def __call__(self, device: str, token: str, args: Sequence[np.ndarray]) -> list[np.ndarray]:
        return self._fn(*args)


def call_python(
    fn: Callable[..., list[np.ndarray]],
    inputs: Sequence[tf.Tensor],
    outputs: Sequence[tf.DType | tf.TensorSpec | tf.Tensor],
    name: str | None = None,
    stateful: bool = True,
) -> Any:
    """Emits what `tf.numpy_function` emits into a graph, with less work for each call.

    `fn` is called with arrays, and returns a list of contiguous arrays, one for each output. Of
    these the dtype has to be known; specs and other tensors tell the shape, too. If it is not
    stateful, it is only called if somebody uses its results.

    Returns a list of tensors, or the operation if there are no outputs.
    """
    if tf.executing_eagerly():
        return [
            tf.convert_to_tensor(r) for r in fn(*(tf.convert_to_tensor(i).numpy() for i in inputs))
        ]
    made = tf.numpy_function(fn, inputs, [getattr(o, "dtype", o) for o in outputs], stateful, name)
    operation = made[0].op if outputs else made
    for tensor, output in zip(made if outputs else (), outputs, strict=True):
        tensor.set_shape(getattr(output, "shape", None))
    functions = getattr(_FUNCTIONS, _BY_TOKEN)
    token = operation.get_attr("token").decode()
    # The graph keeps what TensorFlow has registered for as long as it needs it.
    registered = functions[token]
    registered.called_as_it_is = functions[token] = _CalledAsItIs(fn)
    return made


def add_function(definition: Any) -> None:
    """Lets operations call a function by its name."""
    _context().add_function_def(definition)


def let_threads_sleep() -> None:
    """See `_context`; has no effect once TensorFlow has begun."""
    context = _context()
    if not getattr(context, _HAS_BEGUN):
        config = getattr(context, _CONFIG) or tf.compat.v1.ConfigProto()
        config.experimental.disable_thread_spinning = True
        setattr(context, _CONFIG, config)


def number_sums_over_gpus_while_tracing() -> None:
    """See `_Launcher`."""
    setattr(_Launcher, _seam(_Launcher, "_prefer_unique_instance_key"), False)


def is_watched_by_another(tape: tf.GradientTape) -> bool:
    """Returns whether what is computed now is recorded, and not only by this tape."""
    return _is_recorded() and not getattr(tape, _IS_RECORDING)


def is_tf_function(fn: Callable) -> bool:
    return hasattr(fn, "python_function") and hasattr(fn, "get_concrete_function")


def is_legacy(fn: Callable) -> bool:
    """Returns whether a function is one of legacy Keras, which tells a strategy of nothing."""
    module = getattr(getattr(fn, "python_function", fn), "__module__", None) or ""
    return module.startswith("tf_keras.")


def is_legacy_update(fn: Callable) -> bool:
    """Returns whether a function is the one by which legacy Keras' optimizers update a variable."""
    return getattr(fn, "__name__", "") == "apply_grad_to_update_var" and is_legacy(fn)


def with_python_function(fn: Callable, python_function: Callable) -> Callable:
    return fn._clone(python_function=python_function)


def is_sync_on_read(value: object) -> bool:
    """Returns whether a value is a metric-like variable, local to replicas until it is read."""
    return isinstance(value, SyncOnReadVariable)


def components(variable: tf.Variable) -> tuple[tf.Variable, ...]:
    return tuple(getattr(variable, "values", None) or (variable,))


def static_batch_size(dataset: tf.data.Dataset) -> int | None:
    """Returns the batch size that a dataset was given, or `None` if it does not tell."""
    shapes = [s.shape for s in tf.nest.flatten(dataset.element_spec) if hasattr(s, "shape")]
    sizes = {shape[0] for shape in shapes if shape.rank}
    if len(sizes) == 1 and None not in sizes:
        return sizes.pop()
    if any(shape.rank == 0 for shape in shapes):
        return None  # TensorFlow would look for a batch dimension there, too.
    size = int(_compute_batch_size(dataset).numpy())
    return size if size > 0 else None


def zipped(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the datasets whose elements a dataset puts side by side; one if it does not."""
    while isinstance(dataset, _UnchangedDataset):
        dataset = dataset._input_dataset
    if not isinstance(dataset, _ZipDataset):
        return [dataset]
    return [part for one in tf.nest.flatten(dataset._datasets) for part in zipped(one)]


def is_compiled() -> bool:
    return not tf.executing_eagerly() and _in_xla(tf.compat.v1.get_default_graph())


def is_validation(arguments: dict[str, Any]) -> bool:
    """Returns whether `evaluate` is called by `fit`; only this says so (Keras 3.10 to 3.16)."""
    return bool(arguments.get("kwargs", {}).get("_use_cached_eval_dataset"))


def validation_batches(model: keras.Model) -> int | None:
    """Returns how many batches the validation of a fit has, if that is known."""
    return model._eval_epoch_iterator.num_batches


@contextlib.contextmanager
def validating(model: keras.Model, dataset: Any) -> Iterator[Any]:
    """Lets `evaluate`, called by `fit`, read another dataset to its end; yields Keras' iterator.

    `fit` makes that iterator once, and there is no public way to give `evaluate` another one.
    """
    batches = model._eval_epoch_iterator
    as_unknown = {
        "_distributed_dataset": dataset,
        "data_adapter": CountedBatches(batches.data_adapter, None),
        "steps_per_epoch": None,
        "_num_batches": None,
        # Keras 3.10 would say at the end that there is too little data.
        "_interrupted_warning": lambda: None,
    }
    with changed(batches, as_unknown):
        yield batches


def set_components(variable: tf.Variable, components: tuple[tf.Variable, ...]) -> None:
    variable._values = components


def call_with(function: Any, tensors: Sequence[tf.Tensor], captured: Sequence[tf.Tensor]) -> Any:
    """Calls a concrete function with other captured tensors than those it was traced with."""
    return getattr(function, _CALL_FLAT)(list(tensors), list(captured))


def per_replica(values: Sequence[Any]) -> Any:
    return _regroup(tuple(values), always_wrap=True)


def per_replica_spec(spec: Any, count: int) -> Any:
    return tf.nest.map_structure(lambda s: _PerReplicaSpec(*[s] * count), spec)


def replica_spec(iterator: Any) -> Any:
    """Returns what batches of Keras' iterator are like for one replica.

    `None` stands for values that are left out.
    """

    def single(leaf: Any) -> Any:
        if isinstance(leaf, _PerReplicaSpec):
            leaf = leaf._value_specs[0]
        return leaf if hasattr(leaf, "shape") else None

    return tf.nest.map_structure(single, iterator._distributed_dataset.element_spec)


def shard_by_files(dataset: tf.data.Dataset, num_workers: int, worker: int) -> tf.data.Dataset:
    return _AutoShardDataset(dataset, num_workers, worker, num_workers)


def strategy_of(optimizer: object) -> tf.distribute.Strategy:
    return _private(optimizer, "_distribution_strategy")


def move_optimizer(optimizer: object, variables: Sequence[keras.Variable]) -> None:
    """Lets an optimizer belong to the current strategy, with some of its variables made anew."""
    setattr(optimizer, _seam(optimizer, "_distribution_strategy"), tf.distribute.get_strategy())
    for variable in variables:
        make_anew(variable)


def _inner(optimizer: Any) -> Any:
    """Returns the optimizer that updates; the lists of one that scales losses may be empty."""
    scales = isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
    return optimizer.inner_optimizer if scales else optimizer


def trained_by(optimizer: object) -> list:
    return list(_private(_inner(optimizer), "_trainable_variables"))


def averages_of(optimizer: object) -> list:
    """Returns the Keras variables in which an optimizer averages what it trains over time."""
    inner = _inner(optimizer)
    uses = getattr(inner, "use_ema", False)
    return list(_private(inner, "_model_variables_moving_average")) if uses else []


def rows(array: Any, start: int, stop: int) -> Any:
    return _convert_to_sliceable(array)[start:stop]


def needs_batch(model: keras.Model, spec: Any) -> bool:
    """Returns whether Keras needs a batch to build a model, given what tf.data knows of one."""
    shapes = [s.shape for s in tf.nest.flatten(spec) if hasattr(s, "shape")]
    if any(shape.rank is None for shape in shapes):
        return True
    known = all(shape[1:].is_fully_defined() for shape in shapes)
    return not known and not all(layer.built for layer in all_layers(model))


def decide_without_saving(
    checkpoint: keras.callbacks.ModelCheckpoint,
    epoch: int,
    batch: int | None,
    logs: dict | None,
) -> None:
    """Lets a checkpoint take note of the best value, as if it had saved the model."""
    with changed(checkpoint, {"verbose": 0}):
        path = getattr(checkpoint, _FILE_PATH)(epoch, batch, logs)
        getattr(checkpoint, _DECIDE)(epoch, batch, logs, path)


def initial_epoch(model: keras.Model) -> int:
    return getattr(model, "_initial_epoch", None) or 0


def make_anew(variable: keras.Variable) -> None:
    """Lets a Keras variable, made once by Keras, stand for a new one of the current strategy."""
    _private(variable, "_initialize")(variable.numpy())


def slots_of_adam(optimizer: Any, variable: tf.Variable) -> tuple[tf.Variable, tf.Variable]:
    """Returns Adam's two moments of a variable; in public they are told apart by names only."""
    number = _private(optimizer, "_get_variable_index")(variable)
    moments = (_private(optimizer, name)[number] for name in ("_momentums", "_velocities"))
    first, second = (moment.value for moment in moments)
    return first, second


def mark_as_used(variable: tf.Variable) -> None:
    """Lets a graph list a variable of which it takes the handle only; reading it would do so."""
    for copy in components(variable):
        _private("tensorflow.python.ops.resource_variable_ops", "variable_accessed")(copy)


def all_layers(model: keras.Model) -> list[keras.Layer]:
    """Returns the layers of a model and theirs; `model.layers` has the outermost ones only."""
    return list(_private(model, "_flatten_layers")())


def set_initial_epoch(model: Any, epoch: int | None) -> None:
    """Lets a fit that is about to begin start with an epoch, `None` for the one it was given.

    Keras keeps it for later fits. `fit` reads the private attribute after `on_train_begin`, as
    Keras' own BackupAndRestore relies on; there is no public way from a callback.
    """
    if isinstance(model, keras.Model):
        model._initial_epoch = epoch
    else:
        # Legacy Keras asks what its own BackupAndRestore has left there: for the epoch and a step.
        begin = types.SimpleNamespace(
            maybe_load_initial_counters_from_ckpt=lambda *_, **__: (epoch, 0)
        )
        model._training_state = None if epoch is None else begin


def build(model: keras.Model, batch: Any) -> None:
    getattr(model, BUILD)(data_batch=batch)


def swap_exactly(original: Callable, callback: Any, optimizer: Any) -> None:
    """Lets Keras' SwapEMAWeights give weights back as they were.

    Under TensorFlow it swaps by additions, which round: a worker that has the callback alone would
    come back with other weights than the others have.
    """
    del original
    getattr(callback, _SWAP_EXACTLY)(optimizer)


def shuffle_arrays_anew(is_ours: Callable[[], bool]) -> None:
    def shuffle(original: Callable, data_adapter: Any, tensor: tf.Tensor) -> tf.Tensor:
        return tf.random.shuffle(tensor) if is_ours() else original(data_adapter, tensor)

    if hasattr(_ArrayDataAdapter, "_tf_shuffle"):
        wrap_once(_ArrayDataAdapter, "_tf_shuffle", shuffle)


def count_batches_of_shares() -> None:
    """Lets Keras ask a distributed dataset how many batches an epoch has.

    Where a run takes several of the user's batches, an epoch has fewer runs than batches. A dataset
    tells by an attribute `batches_per_epoch`; or, if that is `None` because only Keras knows how
    many batches there are, by how many of them a run takes, `batches_per_run`. One that begins in
    the middle of a pass calls `shorten_pass`.
    """

    def initialize(original: Callable, iterator: Any, /, *args: Any, **kwargs: Any) -> None:
        original(iterator, *args, **kwargs)
        count = getattr(iterator._distributed_dataset, "batches_per_epoch", None)
        each = getattr(iterator._distributed_dataset, "batches_per_run", 1)
        if count is None and each > 1 and iterator._num_batches is not None:
            count = iterator._num_batches // each
        if count is not None:
            iterator.data_adapter = CountedBatches(iterator.data_adapter, count)
            iterator._num_batches = count
        length, batches = iterator._num_batches, weakref.proxy(iterator)
        dataset = iterator._distributed_dataset
        if length and iterator.steps_per_epoch and hasattr(dataset, "shorten_pass"):
            dataset.shorten_pass = lambda missed: setattr(batches, "_num_batches", length - missed)

    wrap_once(_EpochIterator, "__init__", initialize)
