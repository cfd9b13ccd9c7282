"""Warns of a custom loop whose loss is not scaled for several replicas.

As under every `tf.distribute` strategy, the gradients of a custom loop are summed over the
replicas. A mean or a regularizer must therefore be divided by their number. This module follows the
linear operations of the real step up to `optimizer.apply`; it changes none of them, and executes no
code of the program a second time.
"""

import contextlib
import enum
import math
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting import derivatives
from tf_syncdist.step import clipping, table_rows
from tf_syncdist.tf_internals import graph_adapter, layer_adapter, op_hooks
from tf_syncdist.tf_internals.known_code.stock_optimizers import may_read_local_gradients
from tf_syncdist.tf_internals.replacing import replaced_here
from tf_syncdist.tf_internals.replicas import current_tracer

# Following an eager step slows it down. Later steps almost always repeat the first ones.
_EAGER_STEPS = 3

_SUMS = ("L2Loss", "Mean", "Sum")
_LINEAR = ("Add", "AddN", "AddV2", "Cast", "Identity", "Neg", "Pack", "Reshape", "Sub")
_SCALINGS = ("DivNoNan", "Mul", "RealDiv")
_ELEMENTWISE = ("Abs", "Pow", "Square")
_SELECTIONS = ("Select", "SelectV2")
_CLIPPING = ("ClipByValue", "Maximum", "Minimum", "Rsqrt", "Sign", "Sqrt", *_SELECTIONS)
_NONLINEAR = frozenset((*_ELEMENTWISE, *_CLIPPING, "L2Loss")) - set(_SELECTIONS)
_FOLLOWED = frozenset((*_SUMS, *_LINEAR, *_SCALINGS, *_ELEMENTWISE, *_CLIPPING, "ReadVariableOp"))

_SEE = 'See "Custom loops" in docs/differences.md'


class _Term(enum.Flag):
    """What a tensor contains with a constant weight."""

    NONE = 0
    # An elementwise function of a variable.
    WEIGHTS = enum.auto()
    # A sum over such a function.
    REGULARIZER = enum.auto()
    # A mean over all entries of another tensor.
    MEAN = enum.auto()
    # Such a mean, divided by the number of replicas.
    SCALED_MEAN = enum.auto()
    # A gradient for an update.
    GRADIENT = enum.auto()
    # A nonlinear function of such a gradient, such as its norm, and all that is computed from it.
    NONLINEAR_GRADIENT = enum.auto()


class LoopChecks:
    """Watches the steps of a strategy's custom loops.

    Args:
        replicas: Returns the number of replicas whose gradients are summed.
        say: Logs a warning once.
    """

    def __init__(self, replicas: Callable[[], int], say: Callable[[str], None]) -> None:
        self._replicas, self._say = replicas, say
        self._eager_steps = 0
        self._has_scaled_mean = self._has_uneven_batch = False

    def watched(self, step: Callable) -> Callable:
        """Returns a replica function that is checked while it is traced or first executed."""
        if self._replicas() < 2 or (tf.executing_eagerly() and self._eager_steps >= _EAGER_STEPS):
            return step

        @graph_adapter.own_code
        def call(*args: Any, **kwargs: Any) -> Any:
            with _StepWatcher(int(self._replicas()), self._on_update).watching():
                return step(*args, **kwargs)

        return call

    def begin_input(self) -> None:
        """Forgets the previous loop, because a dataset has been distributed for a new one."""
        self._has_scaled_mean = self._has_uneven_batch = False
        self._eager_steps = 0

    def on_uneven_batch(self) -> None:
        """Records that the replicas' parts of a global batch differ in size."""
        self._has_uneven_batch = True
        self._warn_of_uneven_batch()

    def _on_update(self, optimizer: Any, terms: _Term) -> None:
        self._eager_steps += tf.executing_eagerly()
        replicas = int(self._replicas())
        if _Term.MEAN in terms:
            self._say(
                "the loss of a custom loop is a mean over each replica's examples, and the "
                f"gradients of {replicas} replicas are summed, so its gradient is {replicas} times "
                "that of one process. Use `tf.nn.compute_average_loss(losses, "
                f"global_batch_size=...)` instead of the mean. {_SEE}"
            )
        if _Term.REGULARIZER in terms:
            self._say(
                f"a custom loop adds a regularizer on each of {replicas} replicas, so it counts "
                f"{replicas} times as much as in one process. Pass it through "
                f"`tf.nn.scale_regularization_loss`. {_SEE}"
            )
        gets_sums = current_tracer().updates.is_reduced or may_read_local_gradients(optimizer)
        if clipping.clips(optimizer) and not gets_sums:
            self._say(
                "in a custom loop, the optimizer clips each replica's gradients before they are "
                "summed, so the update differs from that of one process. Use `fit`, which clips "
                f"the sum. {_SEE}"
            )
        if _Term.NONLINEAR_GRADIENT in terms:
            self._say(
                "a custom loop clips or normalizes the gradients of each replica before they are "
                "summed, so the update differs from that of one process. Move that code into "
                f"`train_step` and use `fit`, which applies it to the sum. {_SEE}"
            )
        self._has_scaled_mean = _Term.SCALED_MEAN in terms
        self._warn_of_uneven_batch()

    def _warn_of_uneven_batch(self) -> None:
        if self._has_scaled_mean and self._has_uneven_batch:
            self._say(
                "a global batch does not divide evenly among the replicas, and the loss of the "
                "custom loop weights their means equally, so that update differs from that of one "
                "process. Batch with `drop_remainder=True` and a multiple of "
                f"`strategy.num_replicas_in_sync`, or divide a sum by the global batch size. {_SEE}"
            )


class _StepWatcher:
    """Propagates `_Term`s through one trace or execution of a step."""

    def __init__(self, replicas: int, on_update: Callable[[Any, _Term], None]) -> None:
        self._replicas, self._on_update = replicas, on_update
        # By the `id` of a tensor, which is not kept alive: it may be as large as the model.
        self._terms: dict[int, tuple[weakref.ref, _Term]] = {}
        # What the step has differentiated since its last update.
        self._of_targets = _Term.NONE

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        with (
            op_hooks.in_graphs(self._create),
            op_hooks.around_eager_operations(_FOLLOWED.__contains__, self._execute),
            replaced_here(tf.GradientTape, "gradient", self._gradient),
            replaced_here(keras.optimizers.Optimizer, "apply", self._apply),
            replaced_here(layer_adapter.LOSSES, layer_adapter.SCALE_LOSS, self._scale_loss),
        ):
            yield

    def _of(self, tensor: Any) -> _Term:
        reference, terms = self._terms.get(id(tensor), (None, _Term.NONE))
        return terms if reference is not None and reference() is tensor else _Term.NONE

    def _mark(self, tensor: Any, terms: _Term) -> None:
        if terms and isinstance(tensor, tf.Tensor):
            self._terms[id(tensor)] = (weakref.ref(tensor), terms)

    def _create(self, op_type: str, inputs: list[tf.Tensor], create: Callable) -> tf.Operation:
        op = create(inputs)
        if op_type in _FOLLOWED:
            self._mark(op.outputs[0], self._result(op_type, inputs, op.outputs[0]))
        return op

    def _execute(self, op: op_hooks.EagerOperation) -> list[tf.Tensor]:
        outputs = op.execute(op.inputs, op.attrs)
        self._mark(outputs[0], self._result(op.type, op.inputs, outputs[0]))
        return outputs

    def _result(self, op_type: str, inputs: Sequence[tf.Tensor], output: tf.Tensor) -> _Term:
        if op_type == "ReadVariableOp":
            return _Term.WEIGHTS
        given = [self._of(tensor) for tensor in inputs]
        if _is_nonlinear_in_gradient(op_type, given):
            return _Term.NONLINEAR_GRADIENT
        if op_type in _CLIPPING:
            return _Term.NONE
        if op_type in _SCALINGS:
            return self._scaled(op_type, inputs, given)
        if op_type in _ELEMENTWISE:
            return given[0] & _Term.WEIGHTS
        if op_type in _SUMS:
            if given[0] is _Term.WEIGHTS:
                return _Term.REGULARIZER
            is_total_mean = op_type == "Mean" and output.shape.rank == 0
            return given[0] or (_Term.MEAN if is_total_mean else _Term.NONE)
        if op_type in ("Cast", "Identity", "Neg", "Reshape"):
            return given[0]
        terms = _Term.NONE
        for each in given:
            terms |= each & ~_Term.WEIGHTS
        return terms

    def _scaled(self, op_type: str, inputs: Sequence[tf.Tensor], given: list[_Term]) -> _Term:
        if op_type == "Mul" and given[0] is given[1] is _Term.WEIGHTS:
            return _Term.WEIGHTS
        index = 1 if op_type == "Mul" and not given[0] else 0
        terms = given[index]
        factor = _constant(inputs[1 - index]) if terms and not given[1 - index] else None
        if not factor:
            # Any other factor may be the replica's share of the batch.
            return _Term.NONE
        factor = factor if op_type == "Mul" else 1 / factor
        if not math.isclose(factor, 1 / self._replicas, rel_tol=1e-3):
            return terms
        if _Term.GRADIENT in terms:
            self._of_targets = _divided_by_replicas(self._of_targets)
        return _divided_by_replicas(terms) | (terms & _Term.GRADIENT)

    def _scale_loss(self, original: Callable, loss: Any) -> Any:
        """Follows a `keras.losses.Loss`, which divides its mean by the number of replicas."""
        scaled = original(loss)
        if _Term.REGULARIZER not in self._of(loss):
            self._mark(scaled, _Term.SCALED_MEAN)
        return scaled

    def _gradient(
        self, original: Callable, tape: Any, /, target: Any, sources: Any, *args: Any, **kwargs: Any
    ) -> Any:
        gradients = original(tape, target, sources, *args, **kwargs)
        if derivatives.is_update(tape, sources):
            for tensor in tf.nest.flatten(target):
                self._of_targets |= self._of(tensor)
            # The step may still divide the gradients instead of the loss.
            for gradient in tf.nest.flatten(gradients):
                self._mark(table_rows.values_of(gradient), _Term.GRADIENT)
        return gradients

    def _apply(self, original: Callable, optimizer: Any, /, *args: Any, **kwargs: Any) -> Any:
        terms, self._of_targets = self._of_targets, _Term.NONE
        for gradient in tf.nest.flatten(args[0] if args else kwargs.get("grads")):
            terms |= self._of(table_rows.values_of(gradient)) & _Term.NONLINEAR_GRADIENT
        self._on_update(optimizer, terms)
        # Keras' optimizers rely on AutoGraph, which this wrapper hides from them.
        return graph_adapter.convert(original)(optimizer, *args, **kwargs)


def _is_nonlinear_in_gradient(op_type: str, given: list[_Term]) -> bool:
    gradients = sum(_Term.GRADIENT in terms for terms in given)
    return (
        any(_Term.NONLINEAR_GRADIENT in terms for terms in given)
        or (gradients > 0 and op_type in _NONLINEAR)
        or (gradients > 1 and op_type in _SCALINGS)
    )


def _divided_by_replicas(terms: _Term) -> _Term:
    return _Term.SCALED_MEAN if terms & (_Term.MEAN | _Term.SCALED_MEAN) else _Term.NONE


def _constant(tensor: tf.Tensor) -> float | None:
    """Returns the value of a scalar that is known while the step is traced."""
    value = tf.get_static_value(tensor) if tensor.shape.rank == 0 else None
    return None if value is None or tensor.dtype.is_complex else float(value)
