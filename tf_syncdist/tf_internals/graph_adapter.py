"""The private parts of TensorFlow's functions, graphs and runtime; see `private_names.py`."""

import contextlib
import inspect
import traceback
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals.early_adapter import context as eager_context
from tf_syncdist.tf_internals.early_adapter import private
from tf_syncdist.tf_internals.private_names import seam

# `tf_convert` is what Strategy.run applies to a replica function; it has to be applied before a
# tf.function of our own hides the caller's AutoGraph status.
_AUTOGRAPH = "tensorflow.python.autograph"
_control_status_ctx = private(f"{_AUTOGRAPH}.core.ag_ctx", "control_status_ctx")
_ControlStatusCtx = private(f"{_AUTOGRAPH}.core.ag_ctx", "ControlStatusCtx")
_Status = private(f"{_AUTOGRAPH}.core.ag_ctx", "Status")
_tf_convert = private(f"{_AUTOGRAPH}.impl.api", "tf_convert")

# Keeps AutoGraph from converting a method of ours that a tf.function calls. Unlike
# tf.autograph.experimental.do_not_convert, it leaves the status as it is for the user's functions
# that the method calls.
own_code: Callable[[Callable], Callable] = private(f"{_AUTOGRAPH}.impl.api", "autograph_artifact")

# Determinism can be asked for in a public way, but not whether somebody has.
is_op_determinism_enabled: Callable[[], bool] = private(
    "tensorflow.python.framework.config", "is_op_determinism_enabled"
)

register_function = private(
    "tensorflow.python.eager.polymorphic_function.atomic_function", "from_function_def"
)
op_definition = private("tensorflow.python.framework.op_def_registry", "get")

# The Python functions that graphs call. `tf.numpy_function` converts each result again, and parses
# NumPy's version number to do so: 40 us for each gradient of each step. Only functions of
# the class that tf.py_function uses are called as they are.
_SCRIPTS = "tensorflow.python.ops.script_ops"
_FUNCTIONS = private(_SCRIPTS, "_py_funcs")
_EagerFunc: Any = private(_SCRIPTS, "EagerFunc")
_BY_TOKEN = seam(_FUNCTIONS, "_funcs")

# In eager mode, `tf.numpy_function` calls its argument here, without any operation.
SCRIPT_OPS = private("tensorflow.python.ops", "script_ops")
CALL_NUMPY_FUNCTION = seam(SCRIPT_OPS, "py_func_common")

# TensorFlow's threads look for work for a while before they sleep. Only the configuration tells
# them not to, and the context has been made when this package is imported.
_CONFIG, _HAS_BEGUN = seam(eager_context(), "_config"), seam(eager_context(), "_initialized")

# A function that was traced once can be called with the variables of any learner.
_ConcreteFunction = private(
    "tensorflow.python.eager.polymorphic_function.concrete_function", "ConcreteFunction"
)
_CALL_FLAT = seam(_ConcreteFunction, "_call_flat")

# Whether a graph is one that XLA compiles; it has no clock.
_in_xla = private("tensorflow.python.ops.control_flow_util", "GraphOrParentsInXlaContext")

# The class behind `reset_default_graph`, a function that several public modules export.
DefaultGraphStack = private("tensorflow.python.framework.ops", "_DefaultGraphStack")

# Where Python's numbers become tensors. What a number has to say for itself is asked too late, when
# it is no longer known of which type the tensor is to be.
CONVERSIONS = private("tensorflow.python.framework", "tensor_conversion_registry")
seam(CONVERSIONS, "convert")

# What AutoGraph calls for conditions, and so does tf.cond.
CONDITIONS = private("tensorflow.python.ops", "cond")

# What `tf.function` makes has no public class.
FUNCTION = type(tf.function(lambda: None))

# A graph that is not to become a function as a whole.
FuncGraph = private("tensorflow.python.framework.func_graph", "FuncGraph")

# The graph of a function of which only the definition is known; see `subgraphs.py`.
function_def_to_graph = private(
    "tensorflow.python.framework.function_def_to_graph", "function_def_to_graph"
)

# A control dependency can be given to an operation in a public way only while it is created.
ADD_CONTROL_INPUT = seam(tf.Operation, "_add_control_input")
REMOVE_CONTROL_INPUTS = seam(tf.Operation, "_remove_all_control_inputs")

# Where operations are created or executed; see `op_hooks.py`.
CREATE_OP = seam(FuncGraph, "_create_op_internal")
EAGER_BINDINGS = private("tensorflow.python", "pywrap_tfe")
FAST_PATH = seam(EAGER_BINDINGS, "TFE_Py_FastPathExecute")
FallbackException = private("tensorflow.python.eager.core", "_FallbackException")
EAGER_EXECUTION = private("tensorflow.python.eager", "execute")
seam(EAGER_EXECUTION, "execute")

# A gradient that an outer tape records affects training, and no public function reports that.
_is_recorded = private("tensorflow.python.eager.record", "could_possibly_record")
_IS_RECORDING = seam(tf.GradientTape(), "_recording")

# `tf.map_fn` and `tf.vectorized_map` do not tell the function that they call for each example.
_MAP_FUNCTIONS = (
    inspect.unwrap(private("tensorflow.python.ops.map_fn", "map_fn")).__code__,
    private("tensorflow.python.ops.parallel_for.control_flow_ops", "_pfor_impl").__code__,
)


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
    return private(registered, "_func") if isinstance(registered, _EagerFunc) else registered


def operation_types_in(function_name: str) -> set[str]:
    """Returns the types of the operations that a registered function executes, directly or not.

    Only the eager context can look up a function by its name.
    """
    types: set[str] = set()
    for node in private(eager_context(), "get_function_def")(function_name).node_def:
        called = [f.name for value in node.attr.values() for f in (value.func, *value.list.func)]
        if op_definition(node.op) is None:
            called.append(node.op)
        types = types.union([node.op], *map(operation_types_in, filter(None, called)))
    return types


def let_threads_sleep() -> None:
    """See `eager_context`; has no effect once TensorFlow has begun."""
    context = eager_context()
    if not getattr(context, _HAS_BEGUN):
        config = getattr(context, _CONFIG) or tf.compat.v1.ConfigProto()
        config.experimental.disable_thread_spinning = True
        setattr(context, _CONFIG, config)


# The module and name of the function behind `keras.ops.cond`. Several devices must share the
# condition of gradient accumulation, for which an optimizer has no hook.
KERAS_COND = (tf.__internal__.smart_cond, seam(tf.__internal__.smart_cond, "smart_cond"))


def is_watched_by_another(tape: tf.GradientTape) -> bool:
    """Returns whether what is computed now is recorded, and not only by this tape."""
    return _is_recorded() and not getattr(tape, _IS_RECORDING)


@contextlib.contextmanager
def recording_gradients() -> Iterator[None]:
    """Lets gradient tapes record within `tf.init_scope`, which no public function can do."""
    was_stopped = private(EAGER_BINDINGS, "TFE_Py_TapeSetIsStopped")()
    private(EAGER_BINDINGS, "TFE_Py_TapeSetRestartOnThread")()
    try:
        yield
    finally:
        if was_stopped:
            private(EAGER_BINDINGS, "TFE_Py_TapeSetStopOnThread")()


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


def with_python_function(fn: Any, python_function: Callable) -> Callable:
    return fn._clone(python_function=python_function)


def is_compiled() -> bool:
    return not tf.executing_eagerly() and _in_xla(tf.compat.v1.get_default_graph())


def must_compile(call: tf.Operation) -> bool:
    """Returns whether XLA compiles the function of a call; only a private attribute says so."""
    attributes = call.node_def.attr
    return "_XlaMustCompile" in attributes and attributes["_XlaMustCompile"].b


def call_with(function: Any, tensors: Sequence[tf.Tensor], captured: Sequence[tf.Tensor]) -> Any:
    """Calls a concrete function with other captured tensors than those it was traced with."""
    return getattr(function, _CALL_FLAT)(list(tensors), list(captured))


def redefined(function: Any) -> Any:
    """Returns a concrete function with the edits that the graph of `function` has had since."""
    graph, attributes = function.graph, private(function, "_attrs")
    edited = _ConcreteFunction.from_func_graph(graph, function.function_type, attributes)
    # The original owns the graph.
    edited.original = function
    return edited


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


# `tf.custom_gradient` registers each traced gradient function here, and never removes it.
_GRADIENTS = private(private("tensorflow.python.framework.ops", "gradient_registry"), "_registry")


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


def set_message(error: tf.errors.OpError, message: str) -> None:
    """Changes the text of an error; its `message` is read-only."""
    error._message = message
