"""The private parts of Keras' layers, models, losses and metrics; see `private_names.py`."""

import contextlib
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals.early_adapter import private
from tf_syncdist.tf_internals.graph_adapter import FUNCTION
from tf_syncdist.tf_internals.private_names import seam

# Keras builds models of a strategy from a first batch, which it reads and throws away.
BUILD = seam(keras.Model, "_maybe_symbolic_build")
# That build, which calls `model(x)` with symbolic tensors.
_BUILD_SYMBOLICALLY = seam(keras.Model, "_symbolic_build")

# Keras' rule for `jit_compile="auto"`, which it skips under a strategy. It excludes Apple's GPUs.
model_supports_jit = private("keras.src.trainers.trainer", "model_supports_jit")

# The local function through which Keras passes each batch to a model's step.
STEP_FUNCTION = "one_step_on_data"

# Whether Keras is only inferring shapes. It then reads variables in a graph that never runs.
in_symbolic_scope = private("keras.src.backend.common.symbolic_scope", "in_symbolic_scope")

# Keras attaches masks, and the logits of probabilities, to tensors. It has no public way to read
# or set them.
_ATTRIBUTES = "keras.src.backend.common.tensor_attributes"
_get_attached = private(_ATTRIBUTES, "get_tensor_attr")
attach = private(_ATTRIBUTES, "set_tensor_attr")
MASK, LOGITS = "_keras_mask", "_keras_logits"
# Newer versions of Keras have moved the module that attaches logits.
NN_MODULE = "keras.src.backend.tensorflow.ops.nn"
if NN_MODULE not in sys.modules:
    NN_MODULE = "keras.src.backend.tensorflow.nn"

# Keras divides by the number of replicas what it has reduced itself, and nothing else.
LOSSES = private("keras.src.losses", "loss")
SCALE_LOSS = seam("keras.src.losses.loss", "scale_loss_for_distribution")
UNSCALE_LOSS = seam("keras.src.losses.loss", "unscale_loss_for_distribution")
COMPILED_LOSSES = private("keras.src.trainers.compile_utils", "CompileLoss")

# Batch normalization can be synchronized only by an argument of each layer, and never with a mask.
MOMENTS = seam(keras.layers.BatchNormalization, "_moments")

# After an epoch Keras takes the metrics, or the last step's logs if these have other keys.
METRICS_OR_LOGS = seam(keras.Model, "_get_metrics_result_or_logs")
# Keras converts the logs of each step to numbers here, before any callback gets them.
PYTHON_UTILS = private("keras.src.utils", "python_utils")
LOGS_TO_PYTHON = seam(PYTHON_UTILS, "pythonify_logs")
# What `train_on_batch` makes of its logs without `return_dict`.
LOGS_IN_ORDER = seam(keras.Model, "_flatten_metrics_in_order")

# The function of a `MeanMetricWrapper`, which decides whether the metric needs the whole batch.
METRIC_FUNCTION, METRIC_ARGUMENTS = "_fn", "_fn_kwargs"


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
    axes = (getattr(owner, METRIC_ARGUMENTS, {}).get("axis") for owner in owners)
    return next((axis for axis in axes if axis is not None), None)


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


def needs_batch(model: keras.Model, spec: Any) -> bool:
    """Returns whether Keras needs a batch to build a model, given what tf.data knows of one."""
    shapes = [s.shape for s in tf.nest.flatten(spec) if hasattr(s, "shape")]
    if any(shape.rank is None for shape in shapes):
        return True
    known = all(shape[1:].is_fully_defined() for shape in shapes)
    return not known and not all(layer.built for layer in all_layers(model))


# Layers to which losses have been added.
with_losses: weakref.WeakSet[keras.Layer] = weakref.WeakSet()


@contextlib.contextmanager
def keeping_losses() -> Iterator[None]:
    """Gives layers back the losses of this replica after others have had their turn.

    Keras keeps them in the layer, for all threads together, and has no public way to set them.
    """
    lists = [private(layer, "_losses") for layer in with_losses]
    before = [list(losses) for losses in lists]
    yield
    for losses, own in zip(lists, before, strict=True):
        losses[:] = own


def all_layers(model: keras.Model) -> list[keras.Layer]:
    """Returns the layers of a model and theirs; `model.layers` has the outermost ones only."""
    return list(private(model, "_flatten_layers")())


# Where Keras keeps sublayers, the arguments of `compile`, and those of a wrapped function.
_CONTAINERS = ("_layers", "_user_loss", "_user_metrics", "_user_weighted_metrics", "_fn_kwargs")
# Where a layer records its calls, also those in other models that share it.
LINKS_TO_OTHER_MODELS = frozenset({"_inbound_nodes", "_outbound_nodes"})
# The base of `tf.Module` and of the objects that `tf.saved_model.load` returns.
AutoTrackable = private("tensorflow.python.trackable.autotrackable", "AutoTrackable")


def private_parts(owner: object) -> list:
    """Returns what one of Keras' objects calls or passes to calls, and keeps private."""
    attributes = vars(owner)
    parts = [attributes[name] for name in _CONTAINERS if name in attributes]
    for nodes in attributes.get("_nodes_by_depth", {}).values():
        parts += [(node.operation, node.arguments.args, node.arguments.kwargs) for node in nodes]
    return parts


def build(model: keras.Model, batch: Any) -> None:
    getattr(model, BUILD)(data_batch=batch)


def build_symbolically(model: keras.Model, batch: Any) -> None:
    getattr(model, _BUILD_SYMBOLICALLY)(data_batch=batch)


def has_unbuilt_losses_or_metrics(model: keras.Model) -> bool:
    """Returns whether those of `compile` have yet to be called; Keras has no public way to tell."""
    parts = (private(model, "_compile_loss"), private(model, "_compile_metrics"))
    return any(part is not None and not part.built for part in parts)
