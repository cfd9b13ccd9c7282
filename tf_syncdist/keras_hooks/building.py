"""Creates a model's variables before its first step, and explains a step that cannot be traced.

Checkpoints and the initial broadcast need the variables early. Under a strategy, Keras creates them
by calling `model(x)`, which plain Keras never does: a model may have no `call`, or a `train_step`
that passes it something else. So this module traces the step itself, without its backward pass.
"""

import contextlib
import weakref
from collections.abc import Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data.batches.rows import static_size
from tf_syncdist.loss_weighting import planning
from tf_syncdist.loss_weighting.probe import StepProbe
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.tf_internals import layer_adapter, optimizer_adapter
from tf_syncdist.tf_internals.variables import optimizers_of
from tf_syncdist.worker.evaluation.metric_states import overrides

# The kinds of step ("train", "test") for which each model was built since its last `compile`. A
# part that the step does not use stays unbuilt, and must not cause a trace in every call.
_attempted: weakref.WeakKeyDictionary[keras.Model, set[str]] = weakref.WeakKeyDictionary()


def forget(model: keras.Model) -> None:
    """Lets the next call build the new loss, metrics and optimizer of a recompiled model."""
    _attempted.pop(model, None)


def build_for_step(
    tracer: StepTracer, model: keras.Model, kind: str, batch: Any, own_size: int
) -> None:
    """Builds the layers, losses, metrics and optimizers that a step uses, as far as possible.

    It never raises: the real step builds whatever is left, or reports the program's mistake.

    Args:
        tracer: The strategy's tracer.
        model: The model.
        kind: "train" or "test".
        batch: Tensors or specs like one replica's batch.
        own_size: The usual number of examples of a replica, for a step that needs a static one.
    """
    attempted = _attempted.setdefault(model, set())
    if kind in attempted:
        return
    attempted.add(kind)
    with model.distribute_strategy.scope():
        updates: Sequence[tuple[Any, list]] = ()
        if _needs_trace(model, kind):
            probe = _first_trace(tracer, model, kind, batch, own_size)
            if probe is None:
                _build_by_calling(model, batch)
            else:
                updates = probe.updates
                _mark_built(model)
        elif layer_adapter.has_unbuilt_losses_or_metrics(model):
            _build_by_calling(model, batch)
        if not all(getattr(metric, "built", True) for metric in model.metrics):
            # The step ignores the metrics of `compile`. Keras fails to read them unless they exist.
            _build_by_calling(model, batch)
        if kind == "train":
            _build_optimizers(model, updates)


def _has_unbuilt_layers(model: keras.Model) -> bool:
    return not all(layer.built for layer in layer_adapter.all_layers(model))


def _needs_trace(model: keras.Model, kind: str) -> bool:
    if _has_unbuilt_layers(model):
        return True
    if model.run_eagerly or tf.config.functions_run_eagerly():
        # An eager step may keep its tensors in Python, so it is traced only if nothing else helps.
        return False
    # Only a trace shows which variables a custom step trains. It may even create some of them.
    optimizers = optimizers_of(model).values()
    has_custom_step = overrides(model, "train_step")
    unknown = [each for each in optimizers if each is not model.optimizer or has_custom_step]
    needs_optimizers = kind == "train" and not all(each.built for each in unknown)
    return needs_optimizers or layer_adapter.has_unbuilt_losses_or_metrics(model)


def _first_trace(
    tracer: StepTracer, model: keras.Model, kind: str, batch: Any, own_size: int
) -> StepProbe | None:
    known_size = static_size(batch)
    # A layer or a loss may need the batch size, which a step knows and a spec does not.
    for size in [known_size] if known_size else [None, own_size]:
        with contextlib.suppress(Exception):
            return planning.trace_step(tracer, model, kind, batch, size, only_builds=True)
    return None


def _mark_built(model: keras.Model) -> None:
    """Lets a model be saved although its step calls only its parts, as in distillation."""
    if type(model).build is keras.Model.build:
        model.built = True


def _build_by_calling(model: keras.Model, batch: Any) -> None:
    """Tries Keras' own way, for a step that needs eager execution or the values of a batch."""
    # A loss or a metric that uses NumPy fails on symbolic tensors. Keras builds each of the two
    # before it calls it, and the next attempt skips what is built.
    for _ in range(3):
        with contextlib.suppress(Exception):
            return layer_adapter.build_symbolically(model, batch)


def _build_optimizers(model: keras.Model, updates: Sequence[tuple[Any, list]]) -> None:
    """Builds optimizers ahead of the step, which TensorFlow would otherwise trace twice."""
    main = model.optimizer
    for optimizer, variables in updates:
        if optimizer is main:
            # Checkpoints and saved models expect slots for all trainable variables, in order.
            known = set(map(id, model.trainable_variables))
            variables = model.trainable_variables + [v for v in variables if id(v) not in known]
        # An optimizer that the step itself creates belongs to this trace.
        if not optimizer.built and variables and _belongs_to(optimizer, model):
            optimizer.build(variables)
    if main is not None and not main.built and not _has_unbuilt_layers(model):
        main.build(model.trainable_variables)


def _belongs_to(optimizer: Any, model: keras.Model) -> bool:
    return optimizer_adapter.strategy_of(optimizer) is model.distribute_strategy


def batch_size_error(
    tracer: StepTracer, model: keras.Model, batch: Any, own_size: int, global_size: int
) -> ValueError | None:
    """Returns an error if the training step can be traced for the global batch size only.

    Args:
        tracer: The strategy's tracer.
        model: A model whose step has failed.
        batch: Tensors or specs like one replica's batch.
        own_size: The number of examples of a replica.
        global_size: The number of examples of all replicas.
    """

    def is_traceable(size: int) -> bool:
        with contextlib.suppress(Exception), model.distribute_strategy.scope():
            planning.trace_step(tracer, model, "train", batch, size, only_builds=False)
            return True
        return False

    if own_size == global_size or not is_traceable(global_size):
        return None
    replicas = int(tracer.replicas_in_update)
    # A step with the global batch size as a constant works for no other size.
    if global_size < 2 * replicas and not is_traceable(1) and is_traceable(global_size + 1):
        return ValueError(
            "The training step must work for a single example if a worker's part of the batch has "
            f"only one. Received: a global batch of {global_size} for {replicas} replicas, and a "
            "step that fails for one example; the error above shows where. A `squeeze` without an "
            "axis also removes a batch axis of size 1, so pass it an axis. Or give every global "
            f"batch, including the last, at least {2 * replicas} examples. See docs/keras.md."
        )
    if is_traceable(own_size):
        return None
    return ValueError(
        "The training step must not use the global batch size as a constant, because each worker "
        f"gets only a part of the global batch. Received: a step that works for {global_size} "
        f"examples, but not for this worker's {own_size}; the error above shows where. Use "
        "`keras.ops.shape(x)[0]` instead of the constant, and leave `batch_size` out of "
        "`keras.Input`. For a stateful RNN, give `keras.Input` the size of a worker's part, "
        f"{global_size} // strategy.num_replicas_in_sync. If the first axis of a tensor in the "
        "batch does not count the examples, transpose it in the dataset so that it does."
    )
