"""Imports the private parts of TensorFlow and Keras; `early_adapter.py` has the only others.

Every use below says why no public way exists. Tried with TensorFlow 2.22 and Keras 3.12 to
3.16; with another version that has moved one of them, the error names what has moved.
"""

import contextlib
import functools
import inspect
import sys
import traceback
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.errors import UnsupportedVersionError
from tf_syncdist.tf_internals.early_adapter import context as _context
from tf_syncdist.tf_internals.early_adapter import private as _private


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


if keras.config.backend() != "tensorflow":
    raise UnsupportedVersionError(
        "tf_syncdist requires the Keras backend 'tensorflow', because it is built on "
        f"tf.distribute. Received: the backend {keras.config.backend()!r}. Set the environment "
        'variable KERAS_BACKEND=tensorflow on every task, or "backend" in ~/.keras/keras.json.'
    )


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
flat_tensor_specs = _private(_STRUCTURE, "get_flat_tensor_specs")
register_function = _private(
    "tensorflow.python.eager.polymorphic_function.atomic_function", "from_function_def"
)
op_definition = _private("tensorflow.python.framework.op_def_registry", "get")
plain_variable = _private("tensorflow.python.ops.resource_variable_ops", "ResourceVariable")

# Only iterators of these classes can be passed to a tf.function, so ours are subclasses.
OwnedIterator = _private(f"{_OPS}.iterator_ops", "OwnedIterator")
DistributedIterator = _private("tensorflow.python.distribute.input_lib", "DistributedIterator")

# tf.distribute.StrategyExtended is public, but an implementation with mirrored variables is not.
MirroredExtended = _private("tensorflow.python.distribute.mirrored_strategy", "MirroredExtended")

# PerReplica values cannot be made in a public way, nor can nests of them be taken apart.
_regroup = _private("tensorflow.python.distribute.distribute_utils", "regroup")
select_replica = _private("tensorflow.python.distribute.distribute_utils", "select_replica")
PerReplicaSpec = _private("tensorflow.python.distribute.values", "PerReplicaSpec")

# The Python functions that graphs call. `tf.numpy_function` makes each result an array anew, for
# which it parses NumPy's version number: 40 us for each gradient of each step. Only functions of
# the class that tf.py_function uses are called as they are.
_SCRIPTS = "tensorflow.python.ops.script_ops"
_FUNCTIONS = _private(_SCRIPTS, "_py_funcs")
_EagerFunc = _private(_SCRIPTS, "EagerFunc")
_BY_TOKEN = _seam(_FUNCTIONS, "_funcs")

# In eager mode, `tf.numpy_function` calls its argument here, without any operation.
SCRIPT_OPS = _private("tensorflow.python.ops", "script_ops")
CALL_NUMPY_FUNCTION = _seam(SCRIPT_OPS, "py_func_common")

# TensorFlow's threads look for work for a while before they sleep. Only the configuration tells
# them not to, and the context has been made when this package is imported.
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
EpochIterator = _private("keras.src.backend.tensorflow.trainer", "TFEpochIterator")

# What Keras takes for arrays, and how it takes rows of them: data frames and sparse matrices have
# other ways than NumPy's.
_DATA_ADAPTERS = "keras.src.trainers.data_adapters"
can_convert_arrays = _private(f"{_DATA_ADAPTERS}.array_data_adapter", "can_convert_arrays")
_convert_to_sliceable = _private(f"{_DATA_ADAPTERS}.array_slicing", "convert_to_sliceable")

# Keras reads the first batches of a Python input for their spec, but passes on no batch size.
DATA_ADAPTER_UTILS = _private(_DATA_ADAPTERS, "data_adapter_utils")
SPEC_OF_BATCHES = _seam(DATA_ADAPTER_UTILS, "get_tensor_spec")

# Keras 3.16.0 shuffles arrays with the same seed in every epoch; others have no such method.
ArrayDataAdapter = _private(f"{_DATA_ADAPTERS}.array_data_adapter", "ArrayDataAdapter")

# Where the pool that loads a `PyDataset` is chosen.
PY_DATASETS = _private(_DATA_ADAPTERS, "py_dataset_adapter")
POOL_CLASS = _seam(PY_DATASETS, "get_pool_class")

# Keras builds models of a strategy from a first batch, which it reads and throws away.
BUILD = _seam(keras.Model, "_maybe_symbolic_build")
# That build, which calls `model(x)` with symbolic tensors.
_BUILD_SYMBOLICALLY = _seam(keras.Model, "_symbolic_build")

# Keras' rule for `jit_compile="auto"`, which it skips under a strategy. It excludes Apple's GPUs.
model_supports_jit = _private("keras.src.trainers.trainer", "model_supports_jit")

# The local function through which Keras passes each batch to a model's step.
STEP_FUNCTION = "one_step_on_data"

# Whether a graph is one that XLA compiles; it has no clock.
_in_xla = _private("tensorflow.python.ops.control_flow_util", "GraphOrParentsInXlaContext")

# Whether Keras only wants to know shapes; it reads variables in a graph that nobody executes.
in_symbolic_scope = _private("keras.src.backend.common.symbolic_scope", "in_symbolic_scope")
# In this scope, Keras records assignments to weights instead of executing them.
_in_stateless_scope = _private("keras.src.backend.common.stateless_scope", "in_stateless_scope")

# Keras' optimizers say in no public way that they are about to update variables, or that they ask
# whether gradients are finite; the names of the methods that they hand to tf.distribute do.
UPDATE_STEP = _seam(keras.optimizers.Optimizer, "_distributed_tf_update_step")
# A local function. Under another name, Keras would merely apply its own, slower weight decay.
DECAY_STEP = "distributed_apply_weight_decay"
CHECK_FINITE = _seam(keras.optimizers.LossScaleOptimizer, "check_finite")
APPLY_FINITE = _seam(keras.optimizers.LossScaleOptimizer, "_stateful_handle_finite_grads")

# Keras' checkpoints decide and save in one method, and a worker that leaves the file to another one
# is to decide all the same.
SAVE_CHECKPOINT = _seam(keras.callbacks.ModelCheckpoint, "_save_model")
# What two callbacks remember and offer no public way to restore; they are set on instances.
CHECKPOINT_COUNTERS = ("_batches_seen_since_last_saving", "_last_batch_seen")
IS_SWAPPED = "_ema_weights_in_model"
_CALLBACK_MODEL = "_model"
DECIDE_CHECKPOINT = _seam(keras.callbacks.ModelCheckpoint, "_should_save_model")
_FILE_PATH = _seam(keras.callbacks.ModelCheckpoint, "_get_file_path")

# Keras' saving functions ask on standard input before they overwrite a file.
IO_UTILS = _private("keras.src.utils", "io_utils")

# The modules behind loading and saving, whose public functions a script may have imported by name
# before they are patched.
SAVING_LIB = _private("keras.src.saving", "saving_lib")
H5_FORMAT = _private("keras.src.legacy.saving", "legacy_h5_format")
SAVED_MODEL = _private("tensorflow.python.saved_model", "save")
# `tf.train.Checkpoint` and its manager have no public writing method in common.
TrackableSaver = _private("tensorflow.python.checkpoint.checkpoint", "TrackableSaver")

# The class behind `reset_default_graph`, a function that several public modules export.
DefaultGraphStack = _private("tensorflow.python.framework.ops", "_DefaultGraphStack")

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

# The graph of a function of which only the definition is known; see `subgraphs.py`.
function_def_to_graph = _private(
    "tensorflow.python.framework.function_def_to_graph", "function_def_to_graph"
)

# A control dependency can be given to an operation in a public way only while it is created.
ADD_CONTROL_INPUT = _seam(tf.Operation, "_add_control_input")

# Where operations are created or executed; see `op_hooks.py`.
CREATE_OP = _seam(FuncGraph, "_create_op_internal")
EAGER_BINDINGS = _private("tensorflow.python", "pywrap_tfe")
FAST_PATH = _seam(EAGER_BINDINGS, "TFE_Py_FastPathExecute")
FallbackException = _private("tensorflow.python.eager.core", "_FallbackException")
EAGER_EXECUTION = _private("tensorflow.python.eager", "execute")
_seam(EAGER_EXECUTION, "execute")

# Keras attaches masks, and the logits of probabilities, to tensors. It has no public way to read
# or set them.
_ATTRIBUTES = "keras.src.backend.common.tensor_attributes"
_get_attached = _private(_ATTRIBUTES, "get_tensor_attr")
attach = _private(_ATTRIBUTES, "set_tensor_attr")
MASK, LOGITS = "_keras_mask", "_keras_logits"
# Newer versions of Keras have moved the module that attaches logits.
_NN = "keras.src.backend.tensorflow.ops.nn"
if _NN not in sys.modules:
    _NN = "keras.src.backend.tensorflow.nn"

# A gradient that another tape records is a part of what is learnt. Tapes tell nobody.
_is_recorded = _private("tensorflow.python.eager.record", "could_possibly_record")
_IS_RECORDING = _seam(tf.GradientTape(), "_recording")

# `tf.map_fn` and `tf.vectorized_map` do not tell the function that they call for each example.
_MAP_FUNCTIONS = (
    inspect.unwrap(_private("tensorflow.python.ops.map_fn", "map_fn")).__code__,
    _private("tensorflow.python.ops.parallel_for.control_flow_ops", "_pfor_impl").__code__,
)

# Keras divides by the number of replicas what it has reduced itself, and nothing else.
LOSSES = _private("keras.src.losses", "loss")
SCALE_LOSS = _seam("keras.src.losses.loss", "scale_loss_for_distribution")
UNSCALE_LOSS = _seam("keras.src.losses.loss", "unscale_loss_for_distribution")
COMPILED_LOSSES = _private("keras.src.trainers.compile_utils", "CompileLoss")

# Batch normalization can be synchronized only by an argument of each layer, and never with a mask.
MOMENTS = _seam(keras.layers.BatchNormalization, "_moments")

# An optimizer clips a replica's gradients by this, before it adds up those of all.
CLIP = _seam(keras.optimizers.Optimizer, "_clip_gradients")
# Private methods that subclasses override, and that get no gradients. If one is renamed, such a
# subclass merely has its gradients all-reduced earlier.
OPTIMIZER_HOOKS_WITHOUT_GRADIENTS = (
    "_apply_weight_decay",
    "_get_current_learning_rate",
    "_use_weight_decay",
)

# After an epoch Keras takes the metrics, or the last step's logs if these have other keys.
METRICS_OR_LOGS = _seam(keras.Model, "_get_metrics_result_or_logs")
# What `train_on_batch` makes of its logs without `return_dict`.
LOGS_IN_ORDER = _seam(keras.Model, "_flatten_metrics_in_order")

# The function of a `MeanMetricWrapper`, which decides whether the metric needs the whole batch.
METRIC_FUNCTION, _METRIC_ARGUMENTS = "_fn", "_fn_kwargs"

# Private names that are used elsewhere in `tf_internals`, by the module whose code must mention
# them. Without this check, a renamed attribute, method or variable would go unnoticed.
_DISTRIBUTE, _TRAINERS = "tensorflow.python.distribute", "keras.src.trainers"
MENTIONED = {
    # Attributes of models and of their iterators; see `epoch_iterators.py`.
    "keras.src.backend.tensorflow.trainer": f"""_initial_epoch _use_cached_eval_dataset
        _eval_epoch_iterator _distributed_dataset {BUILD} {METRICS_OR_LOGS} {STEP_FUNCTION}""",
    f"{_TRAINERS}.epoch_iterator": "_num_batches _interrupted_warning",
    f"{_DATA_ADAPTERS}.py_dataset_adapter": "_finite_generator _standardize_batch",
    f"{_TRAINERS}.compile_utils": "_user_loss _user_metrics _user_weighted_metrics",
    "keras.src.ops.function": "_nodes_by_depth",
    "keras.src.callbacks.callback": _CALLBACK_MODEL,
    "keras.src.callbacks.model_checkpoint": " ".join(CHECKPOINT_COUNTERS),
    "keras.src.callbacks.swap_ema_weights": IS_SWAPPED,
    "keras.src.metrics.reduction_metrics": f"{METRIC_FUNCTION} {_METRIC_ARGUMENTS}",
    "keras.src.backend.common.masking": MASK,
    _NN: LOGITS,
    # Names by which variables are recognized; see `variables.py`.
    "keras.src.random.seed_generator": "seed_generator_state",
    "keras.src.optimizers.base_optimizer": f"""gradient_accumulator learning_rate iteration
        overwrite_with_gradient {CLIP}""",
    "keras.src.optimizers.loss_scale_optimizer": "dynamic_scale",
    "keras.src.layers.rnn.rnn": "rnn_state",
    "keras.src.layers.normalization.batch_normalization": "moving_mean moving_variance",
    "tensorflow.python.ops.stateful_random_ops": "StateVar",
    "tensorflow.python.ops.custom_gradient": "tape_grad_fn grad_fn",
    # Methods that `replicas.py` and `number_variables.py` override or call.
    f"{_DISTRIBUTE}.distribute_lib": """_use_merge_call _call_for_each_replica _create_variable
        _update _batch_reduce_to _distribute_datasets_from_function _merge_call
        _experimental_distribute_dataset _experimental_distribute_values_from_function
        _replica_id_in_sync_group""",
    f"{_DISTRIBUTE}.mirrored_strategy": """_get_local_replica_id _get_replica_id_in_sync_group
        _collective_key_base _get_cross_device_ops""",
    f"{_DISTRIBUTE}.values": """_get_replica _get_cross_replica _update _update_replica _values
        _value_specs _get _get_on_device_or_primary""",
    "tensorflow.python.trackable.base": "_serialize_to_tensors _restore_from_tensors",
    # Attributes of datasets; see `datasets/`.
    f"{_OPS}.dataset_ops": "_inputs _functions _input_dataset _flat_structure _options_attr",
    f"{_OPS}.iterator_ops": """_next_internal _serialize_to_tensors _iterator_resource
        _flat_output_types _flat_output_shapes""",
    f"{_OPS}.structured_function": "_input_structure",
    f"{_OPS}.batch_op": "_BatchDataset _batch_size _drop_remainder",
    f"{_OPS}.cache_op": "CacheDataset _filename",
    f"{_OPS}.from_tensor_slices_op": "_TensorSliceDataset _tensors",
    f"{_OPS}.interleave_op": "_InterleaveDataset _ParallelInterleaveDataset _cycle_length",
    f"{_OPS}.load_op": "_LoadDataset _path _compression _reader_func",
    f"{_OPS}.map_op": "_MapDataset _ParallelMapDataset _num_parallel_calls _deterministic",
    f"{_OPS}.padded_batch_op": "_PaddedBatchDataset _padded_shapes _padding_values",
    f"{_OPS}.random_op": "_RandomDataset _seed _seed2 _rerandomize",
    f"{_OPS}.repeat_op": "_RepeatDataset _count",
    f"{_OPS}.shuffle_op": "_ShuffleDataset _buffer_size _seed _seed2 _reshuffle_each_iteration",
    f"{_OPS}.zip_op": "_datasets",
    "tensorflow.python.eager.context": "_seed _rng",
}


def variables_used_in(graph: tf.Graph) -> list[tf.Variable]:
    """Returns the variables that a graph uses; `graph.variables` is set only for a function."""
    return [copy for used in _private(graph, "_watched_variables") for copy in components(used)]


def attachments(tensor: Any) -> dict[str, Any]:
    """Returns the mask and the logits that Keras has attached to a tensor, as far as it has."""
    found = {name: _get_attached(tensor, name) for name in (MASK, LOGITS)}
    return {name: value for name, value in found.items() if value is not None}


def function_of_metric(metric: keras.metrics.Metric) -> Callable | None:
    """Returns the function whose mean a metric takes, if it is of that kind."""
    is_wrapper = isinstance(metric, keras.metrics.MeanMetricWrapper)
    return getattr(metric, METRIC_FUNCTION) if is_wrapper else None


def axis_of_metric(metric: keras.metrics.Metric) -> Any:
    """Returns the `axis` that a metric passes to its function, or that its `Loss` does."""
    owners = (metric, function_of_metric(metric))
    axes = (getattr(owner, _METRIC_ARGUMENTS, {}).get("axis") for owner in owners)
    return next((axis for axis in axes if axis is not None), None)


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
) -> Any:
    """Emits what `tf.numpy_function` emits into a graph, with less work for each call.

    `fn` is called with arrays, and returns a list of contiguous arrays, one for each output. Of
    these the dtype has to be known; specs and other tensors tell the shape, too.

    Returns a list of tensors, or the operation if there are no outputs.
    """
    if tf.executing_eagerly():
        return [
            tf.convert_to_tensor(r) for r in fn(*(tf.convert_to_tensor(i).numpy() for i in inputs))
        ]
    made = tf.numpy_function(fn, inputs, [getattr(o, "dtype", o) for o in outputs], name=name)
    operation = made[0].op if outputs else made
    for tensor, output in zip(made if outputs else (), outputs, strict=True):
        tensor.set_shape(getattr(output, "shape", None))
    functions = getattr(_FUNCTIONS, _BY_TOKEN)
    token = operation.get_attr("token").decode()
    # The graph keeps what TensorFlow has registered for as long as it needs it.
    registered = functions[token]
    registered.called_as_it_is = functions[token] = _CalledAsItIs(fn)
    return made


def never_inlined(fn: Callable) -> Any:
    """Returns a `tf.function` that stays one operation; only a private attribute says so."""
    return tf.function(fn, autograph=False, experimental_attributes={"_noinline": True})


def python_function(token: str) -> Callable | None:
    """Returns the Python function that operations call under a token."""
    registered = getattr(_FUNCTIONS, _BY_TOKEN).get(token)
    return _private(registered, "_func") if isinstance(registered, _EagerFunc) else registered


def generator_in(value: Any) -> Callable | None:
    """Returns the script's function if `value` is the state behind `Dataset.from_generator`.

    The operations of such a dataset call TensorFlow's wrappers, which hold only that state.
    """
    is_state = isinstance(value, _private(tf.data.Dataset, "_GeneratorState"))
    return _private(value, "_generator") if is_state else None


def operation_types_in(function_name: str) -> set[str]:
    """Returns the types of the operations that a registered function executes, directly or not.

    Only the eager context can look up a function by its name.
    """
    types: set[str] = set()
    for node in _private(_context(), "get_function_def")(function_name).node_def:
        called = [f.name for value in node.attr.values() for f in (value.func, *value.list.func)]
        if op_definition(node.op) is None:
            called.append(node.op)
        types = types.union([node.op], *map(operation_types_in, filter(None, called)))
    return types


def let_threads_sleep() -> None:
    """See `_context`; has no effect once TensorFlow has begun."""
    context = _context()
    if not getattr(context, _HAS_BEGUN):
        config = getattr(context, _CONFIG) or tf.compat.v1.ConfigProto()
        config.experimental.disable_thread_spinning = True
        setattr(context, _CONFIG, config)


# The module and name of the function behind `keras.ops.cond`. Several devices must share the
# condition of gradient accumulation, for which an optimizer has no hook.
KERAS_COND = (tf.__internal__.smart_cond, _seam(tf.__internal__.smart_cond, "smart_cond"))


def number_sums_over_gpus_while_tracing() -> None:
    """See `_Launcher`."""
    setattr(_Launcher, _seam(_Launcher, "_prefer_unique_instance_key"), False)


def is_watched_by_another(tape: tf.GradientTape) -> bool:
    """Returns whether what is computed now is recorded, and not only by this tape."""
    return _is_recorded() and not getattr(tape, _IS_RECORDING)


@contextlib.contextmanager
def recording_gradients() -> Iterator[None]:
    """Lets gradient tapes record within `tf.init_scope`, which no public function can do."""
    was_stopped = _private(EAGER_BINDINGS, "TFE_Py_TapeSetIsStopped")()
    _private(EAGER_BINDINGS, "TFE_Py_TapeSetRestartOnThread")()
    try:
        yield
    finally:
        if was_stopped:
            _private(EAGER_BINDINGS, "TFE_Py_TapeSetStopOnThread")()


def is_mapping() -> bool:
    """Returns whether the caller runs inside of `tf.map_fn` or `tf.vectorized_map`."""
    frames = traceback.walk_stack(inspect.currentframe())
    return any(frame.f_code is code for frame, _ in frames for code in _MAP_FUNCTIONS)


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


def written_variable(weight: keras.Variable) -> tf.Variable | None:
    """Returns the variable that `weight.assign` would write; `weight.value` may be a cast copy."""
    return None if _in_stateless_scope() else weight._value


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


def must_compile(call: tf.Operation) -> bool:
    """Returns whether XLA compiles the function of a call; only a private attribute says so."""
    attributes = call.node_def.attr
    return "_XlaMustCompile" in attributes and attributes["_XlaMustCompile"].b


def set_components(variable: tf.Variable, components: tuple[tf.Variable, ...]) -> None:
    variable._values = components


def call_with(function: Any, tensors: Sequence[tf.Tensor], captured: Sequence[tf.Tensor]) -> Any:
    """Calls a concrete function with other captured tensors than those it was traced with."""
    return getattr(function, _CALL_FLAT)(list(tensors), list(captured))


def step_function_of(train_function: Callable) -> Any:
    """Returns the `tf.function` that Keras calls with each batch, or `None` if there is none.

    Keras keeps it only in the closure of `train_function`.
    """
    if not inspect.isfunction(train_function):
        return None
    step: Any = inspect.getclosurevars(train_function).nonlocals.get(STEP_FUNCTION)
    # Newer versions wrap it to replace `Optional`s, which `direct_call` is never used for.
    step = inspect.unwrap(step, stop=lambda wrapper: isinstance(wrapper, FUNCTION))
    return step if isinstance(step, FUNCTION) else None


def direct_call(function: Any, example: Any, leaves: list) -> Callable[[list], Any] | None:
    """Returns a call of the trace of `function(example)` that skips all checks of its argument.

    `leaves` contains the example's tensors. The call takes a list with the same order, dtypes and
    shapes.

    Returns `None` if the inputs of the trace cannot be matched with the example's tensors.
    """
    traced = function.get_concrete_function(example)
    # TensorFlow may order the entries of a dictionary differently from `tf.nest`.
    inputs = traced.function_type.unpack_inputs(traced.function_type.bind(example))
    positions = {id(leaf): index for index, leaf in enumerate(leaves)}
    order = [positions[id(tensor)] for tensor in inputs if id(tensor) in positions]
    if len(set(order)) != len(inputs):
        return None
    # Collecting the captured tensors is slow, and only deferred ones can change between calls.
    fixed = None if traced.graph.deferred_external_captures else traced.captured_inputs
    return lambda values: call_with(
        traced, [values[i] for i in order], fixed or traced.captured_inputs
    )


def per_replica(values: Sequence[Any]) -> Any:
    return _regroup(tuple(values), always_wrap=True)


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


def step_counter_of(optimizer: object) -> keras.Variable:
    """Returns the variable behind `iterations`, which is only a tensor with accumulation."""
    return _private(_inner(optimizer), "_iterations")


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
        path = checkpoint_path(checkpoint, epoch, batch, logs)
        getattr(checkpoint, DECIDE_CHECKPOINT)(epoch, batch, logs, path)


def without_saving(
    checkpoint: keras.callbacks.ModelCheckpoint,
) -> contextlib.AbstractContextManager:
    """Returns a context in which a `ModelCheckpoint` makes its decisions, but writes nothing."""
    decide = functools.partial(decide_without_saving, checkpoint)
    return changed(checkpoint, {SAVE_CHECKPOINT: decide})


def with_model(callback: keras.callbacks.Callback, model: Any) -> contextlib.AbstractContextManager:
    """Replaces a callback's model for a while. A subclass may do much more in `set_model`."""
    return changed(callback, {_CALLBACK_MODEL: model})


def checkpoint_path(
    checkpoint: keras.callbacks.ModelCheckpoint, epoch: int, batch: int | None, logs: dict | None
) -> str:
    return getattr(checkpoint, _FILE_PATH)(epoch, batch, logs)


# `tf.custom_gradient` registers each traced gradient function here, and never removes it.
_GRADIENTS = _private(_private("tensorflow.python.framework.ops", "gradient_registry"), "_registry")


def custom_gradient(function: Callable) -> Callable:
    """Like `tf.custom_gradient`, which would keep the graph and its variables alive permanently."""
    decorated = tf.custom_gradient(function)

    @own_code
    def call(*args: Any) -> Any:
        results = decorated(*args)
        result = tf.nest.flatten(results, expand_composites=True)[0]
        if tf.is_symbolic_tensor(result):
            entry = _GRADIENTS[result.op.get_attr("_gradient_op_type").decode()]
            graph = result.graph
            graph.tf_syncdist_gradients = [
                *getattr(graph, "tf_syncdist_gradients", ()),
                entry["type"],
            ]
            entry["type"] = weakref.proxy(entry["type"])
        return results

    return call


def custom_gradient_of_script(operation: tf.Operation) -> Callable | None:
    """Returns the function that `tf.custom_gradient` has registered for an `IdentityN`.

    Returns `None` for one of TensorFlow, Keras or this package. Only closures tell whose it is.
    """
    name = operation.node_def.attr["_gradient_op_type"].s.decode()
    if not name.startswith("CustomGradient"):
        return None
    function = inspect.getclosurevars(_GRADIENTS[name]["type"]).nonlocals["tape_grad_fn"]
    module = getattr(inspect.getclosurevars(function).nonlocals["grad_fn"], "__module__", "")
    return None if str(module).startswith(("keras.", "tensorflow.", "tf_syncdist.")) else function


def make_anew(variable: keras.Variable) -> None:
    """Lets a Keras variable, made once by Keras, stand for a new one of the current strategy."""
    _private(variable, "_initialize")(variable.numpy())


# Where Keras' optimizers keep their slots, which the public API distinguishes only by name.
_SLOT_LISTS = {
    "accumulator": "_accumulators",
    "average_gradient": "_average_gradients",
    "momentum": "_momentums",
    "sgd_momentum": "momentums",
    "velocity": "_velocities",
}


def slot_of(optimizer: Any, variable: tf.Variable, name: str) -> tf.Variable:
    """Returns one of the variables that an optimizer keeps for a trained variable."""
    index = _private(optimizer, "_get_variable_index")(variable)
    return _private(optimizer, _SLOT_LISTS[name])[index].value


def uses_weight_decay(optimizer: Any, variable: tf.Variable) -> bool:
    """Returns whether a variable is decayed; `exclude_from_weight_decay` has no public getter."""
    return _private(optimizer, "_use_weight_decay")(variable)


def temporary_slot(value: tf.Tensor) -> tf.Tensor:
    """Returns the handle of a variable that is freed after its last use.

    A `tf.Variable` would outlive the step, and a strategy would synchronize it.
    """
    name = _private("tensorflow.python.eager.context", "anonymous_name")()
    handle = tf.raw_ops.VarHandleOp(dtype=value.dtype, shape=value.shape, shared_name=name)
    tf.raw_ops.AssignVariableOp(resource=handle, value=value)
    return handle


def mark_as_used(variable: tf.Variable) -> None:
    """Lets a graph list a variable of which it takes the handle only; reading it would do so."""
    for copy in components(variable):
        _private("tensorflow.python.ops.resource_variable_ops", "variable_accessed")(copy)


# Layers to which losses have been added.
with_losses: weakref.WeakSet[keras.Layer] = weakref.WeakSet()


@contextlib.contextmanager
def keeping_losses() -> Iterator[None]:
    """Gives layers back the losses of this replica after others have had their turn.

    Keras keeps them in the layer, for all threads together, and has no public way to set them.
    """
    lists = [_private(layer, "_losses") for layer in with_losses]
    before = [list(losses) for losses in lists]
    yield
    for losses, own in zip(lists, before, strict=True):
        losses[:] = own


def all_layers(model: keras.Model) -> list[keras.Layer]:
    """Returns the layers of a model and theirs; `model.layers` has the outermost ones only."""
    return list(_private(model, "_flatten_layers")())


# Where Keras keeps sublayers, the arguments of `compile`, and those of a wrapped function.
_CONTAINERS = ("_layers", "_user_loss", "_user_metrics", "_user_weighted_metrics", "_fn_kwargs")
# Where a layer records its calls, also those in other models that share it.
LINKS_TO_OTHER_MODELS = frozenset({"_inbound_nodes", "_outbound_nodes"})
# The base of `tf.Module` and of the objects that `tf.saved_model.load` returns.
AutoTrackable = _private("tensorflow.python.trackable.autotrackable", "AutoTrackable")


def private_parts(owner: object) -> list:
    """Returns what one of Keras' objects calls or passes to calls, and keeps private."""
    attributes = vars(owner)
    parts = [attributes[name] for name in _CONTAINERS if name in attributes]
    for nodes in attributes.get("_nodes_by_depth", {}).values():
        parts += [(node.operation, node.arguments.args, node.arguments.kwargs) for node in nodes]
    return parts


def build(model: keras.Model, batch: Any) -> None:
    getattr(model, BUILD)(data_batch=batch)


def set_message(error: tf.errors.OpError, message: str) -> None:
    """Changes the text of an error; its `message` is read-only."""
    error._message = message


def build_symbolically(model: keras.Model, batch: Any) -> None:
    getattr(model, _BUILD_SYMBOLICALLY)(data_batch=batch)


def has_unbuilt_losses_or_metrics(model: keras.Model) -> bool:
    """Returns whether those of `compile` have yet to be called; Keras has no public way to tell."""
    parts = (_private(model, "_compile_loss"), _private(model, "_compile_metrics"))
    return any(part is not None and not part.built for part in parts)


def swap_exactly(original: Callable, callback: Any, optimizer: Any) -> None:
    """Lets Keras' SwapEMAWeights give weights back as they were.

    Under TensorFlow it swaps by additions, which round: a worker that has the callback alone would
    come back with other weights than the others have.
    """
    del original
    getattr(callback, _SWAP_EXACTLY)(optimizer)
