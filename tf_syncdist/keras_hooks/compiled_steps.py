"""`jit_compile` with several replicas: XLA compiles only the forward and backward pass.

The all-reduce calls Python code, which XLA cannot compile. The weight update must be bit-identical
on all workers, which XLA does not guarantee across machines.
"""

import inspect
import re
import warnings
import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting.counts_ahead import CountsAhead
from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting
from tf_syncdist.propagation.link_speed import LinkSpeed
from tf_syncdist.step.stages.segmented_call import call_in_segments
from tf_syncdist.step.stages.update_marker import (
    MarkedUpdate,
    NotDivisibleError,
    without_update,
)
from tf_syncdist.tf_internals import (
    graph_adapter,
    layer_adapter,
    overriding,
    replicas,
    variable_adapter,
)
from tf_syncdist.tf_internals.datasets import composite_inputs
from tf_syncdist.tf_internals.devices import are_gpus, local_devices
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.tf_internals.graph_analysis.update_rules import EXCHANGE_NAME
from tf_syncdist.tf_internals.variables import is_loss_scale
from tf_syncdist.worker.worker import Worker

# Replaces unknown dimensions in the trial compilation, whose success does not depend on sizes.
_SOME_SIZE = 64
_MOST_TEXT = 200
# How TensorFlow names an operation in its errors.
_NODE = re.compile(r"\{\{node ([^}]+)\}\}")
_OPERATION = re.compile(r"(\w+) \(No registered")
_COMBINES_REPLICAS = (
    "the forward pass combines values of several replicas, as in synchronized batch normalization "
    "or the assignment of a weight"
)


# The models for which XLA was requested, and whether the trial compilation has been run.
_asked: weakref.WeakKeyDictionary[keras.Model, bool] = weakref.WeakKeyDictionary()
# The same models, including those whose training step cannot be compiled.
_requested: weakref.WeakSet[keras.Model] = weakref.WeakSet()


def compiles(model: Any) -> bool:
    """Returns whether XLA was requested for a replicated model and has not been disabled."""
    if not isinstance(model, keras.Model) or not _is_replicated(model.distribute_strategy):
        return False
    if model.jit_compile:
        # Set after `compile`.
        _take_over(model)
    return model in _asked


def was_requested(model: Any) -> bool:
    """Returns whether XLA was requested for a replicated model whose layers all support it."""
    return (compiles(model) or model in _requested) and layer_adapter.model_supports_jit(model)


def _is_replicated(strategy: Any) -> bool:
    """Returns whether a step communicates, so that Keras cannot compile all of it."""
    has_devices = len(strategy.extended.worker_devices) > 1 and strategy.num_replicas_in_sync > 1
    return strategy.num_workers > 1 or has_devices or _has_learners_on_other_devices(strategy)


def _has_learners_on_other_devices(strategy: Any) -> bool:
    """Returns whether a strategy that averages models trains on more than its first device."""
    return len(local_devices()) > len(strategy.extended.worker_devices)


def give_up(model: keras.Model, worker: Worker, why: str) -> None:
    """Disables XLA for a model, and logs the reason `why` unless it is empty."""
    _asked.pop(model, None)
    if why:
        log_uncompiled(worker, "the steps", why)


def log_uncompiled(worker: Worker, steps: str, why: str) -> None:
    worker.say_once(
        f"{steps} are not compiled by XLA, because {why}. That affects only the speed; "
        "`jit_compile=False` avoids this message",
        is_common=False,
    )


def _compiles_by_default(model: keras.Model, strategy: Any) -> bool:
    """Resolves `jit_compile="auto"` as Keras does without a strategy."""
    on_gpus = are_gpus(strategy.extended.worker_devices)
    return on_gpus and layer_adapter.model_supports_jit(model)


def compile_model(original: Callable, model: keras.Model, /, *args: Any, **kwargs: Any) -> None:
    """Replaces `Model.compile`, and records whether XLA compilation was requested."""
    with warnings.catch_warnings():
        # Keras 3.16 warns that it does not compile for several replicas.
        warnings.filterwarnings("ignore", ".*not supported with a multi-replica")
        original(model, *args, **kwargs)
    strategy = model.distribute_strategy
    _asked.pop(model, None)
    _requested.discard(model)
    bound = inspect.signature(original).bind(model, *args, **kwargs)
    given = bound.arguments.get("jit_compile", "auto")
    if model.run_eagerly or graph_adapter.is_op_determinism_enabled():
        # As Keras does: XLA cannot compile all operations then.
        return
    if given is True or (given == "auto" and _compiles_by_default(model, strategy)):
        if _is_replicated(strategy):
            _take_over(model)
        elif given == "auto" and strategy.num_replicas_in_sync == 1:
            model.jit_compile = True


def _take_over(model: keras.Model) -> None:
    """Turns off Keras' own XLA compilation, and marks the model for compilation by this module."""
    model.jit_compile = False
    _asked[model] = False
    _requested.add(model)


def compiled(
    model: keras.Model,
    train_step: Callable,
    weighting: ReplicaWeighting | None,
    link: LinkSpeed | None,
) -> Callable:
    """Returns a replica's step in which XLA compiles all but the all-reduces and the update.

    The step is compiled in segments if that pays on the `link`; `None` if nothing overlaps.
    `weighting` is `None` in the strategies that average models, whose replicas share no batch.
    """

    @graph_adapter.own_code
    def step(data: Any) -> Any:
        updates: list[MarkedUpdate] = []

        def backward(data: Any, totals: tf.Tensor) -> Any:
            if weighting is not None:
                weighting.counts = CountsAhead(data, totals)
            outputs = _backward(model, train_step, updates, data)
            return *outputs, None if weighting is None else weighting.denominators.own

        function = tf.function(backward, autograph=False, jit_compile=True)
        traced = function.get_concrete_function(data, tf.TensorSpec([None], tf.float64))
        arguments = (data, _total_counts(weighting, data))
        pairs = updates[-1].tensors_by_variable()
        dense = (variable for variable, tensors in pairs if len(tensors) == 1)
        dense_bytes = sum(v.shape.num_elements() * v.dtype.size for v in dense)
        on_gpu = are_gpus(model.distribute_strategy.extended.worker_devices)
        if link is not None and link.needs_segments(dense_bytes, on_gpu):
            tensors = filter(tf.is_tensor, tf.nest.flatten(arguments))
            logs, gradients, weight = call_in_segments(traced, list(tensors), pairs, on_gpu, link)
        else:
            logs, gradients, weight = traced(*arguments)
        if weighting is not None:
            # The all-reduce cannot read a tensor inside the compiled function.
            weighting.denominators.own = weight
        updates[-1].emit(gradients)
        return logs

    return step


def _backward(model: keras.Model, step: Callable, updates: list[MarkedUpdate], data: Any) -> tuple:
    """Emits the part of a step that XLA compiles, and appends the rest to `updates`."""
    logs, update = without_update(model, step, data)
    updates.append(update)
    return logs, update.outputs()


def _total_counts(weighting: ReplicaWeighting | None, data: Any) -> tf.Tensor:
    """Emits the sums over the replicas of the counts that the step just traced has asked for."""
    if weighting is None:
        return tf.zeros([0], tf.float64)
    counts, weighting.counts = weighting.counts, None
    assert counts is not None
    return counts.emit(data, weighting.sum_of_counts)


def why_not(model: Any, spec: Any, strategy: tf.distribute.Strategy) -> str:
    """Returns why XLA cannot compile a model's forward and backward pass, or an empty string.

    Runs one trial compilation, because TensorFlow would otherwise fail only in the first step.
    """
    if not compiles(model) or _asked[model] or spec is None:
        return ""
    _asked[model] = True
    for layer in layer_adapter.all_layers(model):
        if not layer.supports_jit:
            return f"the layer {layer.name!r} does not support it"
    devices = strategy.extended.worker_devices
    step = tf.autograph.experimental.do_not_convert(model.train_step)

    def lower() -> None:
        replica = tf.distribute.get_replica_context().replica_id_in_sync_group
        # One trial is enough. A variable from outside the scope is on the first device, where XLA
        # cannot reach it from the last one.
        if (tf.get_static_value(replica) + 1) % len(devices):
            return
        updates: list[MarkedUpdate] = []
        # XLA may support an operation, but not its gradient.
        # Its own collectives would have no place in the order of those that sum the gradients.
        with graph_adapter.recording_gradients(), strategy.extended.without_xla_collectives():
            traced = try_compiling(
                lambda data: _backward(model, step, updates, data), spec, devices[-1]
            )
        if _has_learners_on_other_devices(strategy):
            _check_learners_have_copies(traced, updates[-1], strategy)

    try:
        # With several devices, TensorFlow would log that eager steps are slow.
        with strategy.scope(), overriding.changed(tf.get_logger(), {"log": lambda *_: None}):
            strategy.extended.call_for_each_replica(lower)
    except Exception as e:  # noqa: BLE001 - a mistake of the program's shows in the step itself
        return reason_of(e)
    return ""


def _check_learners_have_copies(traced: Any, update: MarkedUpdate, strategy: Any) -> None:
    """Raises if a step uses a variable that learners share. XLA cannot reach another device."""
    writes = graph_effects.count_writes(traced)
    trained = {
        id(variable_adapter.components(variable)[0]) for variable, _ in update.tensors_by_variable()
    }
    for variable in traced.graph.variables:
        is_written = writes[id(variable)] or id(variable) in trained or is_loss_scale(variable)
        if not (is_written and strategy.extended.tracer.registry.knows(variable)):
            name = variable.name.split(":")[0]
            raise NotDivisibleError(f"learners on several devices share the variable {name!r}")


def try_compiling(step: Callable, spec: Any, device: str) -> Any:
    """Lowers `step` for a batch like `spec`, and returns its trace; raises if XLA cannot."""
    example = tf.nest.map_structure(_example, spec)
    function = tf.function(step, autograph=False, jit_compile=True)
    make = function.experimental_get_compiler_ir(example)
    with warnings.catch_warnings():
        # Without a name TensorFlow draws a random number to find one, which later seeds depend on.
        warnings.filterwarnings("ignore", "device_name is being deprecated")
        make(stage="hlo", device_name=device)
    return function.get_concrete_function(example)


def reason_of(error: Exception) -> str:
    """Returns why a trial compilation has failed, for `log_uncompiled`."""
    if replicas.NESTED_MERGE in str(error) or EXCHANGE_NAME in str(error):
        return _COMBINES_REPLICAS
    return str(error) if isinstance(error, NotDivisibleError) else _in_short(str(error))


def _example(spec: Any) -> tf.Tensor | None:
    if spec is None:
        return None
    if composite_inputs.has_composites(spec):
        raise NotDivisibleError("it cannot compile ragged or sparse input")
    return tf.zeros([size or _SOME_SIZE for size in spec.shape], spec.dtype)


def _in_short(error: str) -> str:
    """Shortens an XLA error message to the operation that cannot be compiled."""
    node, operation = _NODE.search(error), _OPERATION.search(error)
    if node is None:
        lines = [line.strip() for line in error.splitlines() if line.strip()]
        return " ".join(lines)[:_MOST_TEXT]
    kind = f"{operation[1]} " if operation else ""
    return f"it cannot compile the operation {kind}{node[1]!r}"
