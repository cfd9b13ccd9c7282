"""The ways in which a step can differentiate, and which of them compute a weight update.

The probe trace and the real step must agree on this, so both use this module.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter
from tf_syncdist.tf_internals.replacing import replaced_here

# Takes a function that computes a Jacobian, its target and its sources, and whether it is batched.
JacobianHook = Callable[[Callable[[], Any], tf.Tensor, Any, bool], Any]


def is_update(tape: tf.GradientTape, sources: Any) -> bool:
    """Returns whether a `tape.gradient` call is for a weight update, not for a term of a loss."""
    is_outermost = not graph_adapter.is_watched_by_another(tape)
    return _are_variables(sources) and is_outermost and not graph_adapter.is_mapping()


def is_per_example(sources: Any) -> bool:
    """Returns whether a `tape.gradient` call for variables is repeated for each example.

    Replicas have different numbers of examples, so such a call must not communicate.
    """
    return _are_variables(sources) and graph_adapter.is_mapping()


@contextlib.contextmanager
def intercepted(on_gradient: Callable[..., Any], on_jacobian: JacobianHook) -> Iterator[None]:
    """Returns a context that reports `tf.gradients` and Jacobians on this thread.

    Args:
        on_gradient: Replaces `GradientTape.gradient`; `tf.gradients` is converted to such a call.
        on_jacobian: Replaces `GradientTape.jacobian` and `GradientTape.batch_jacobian`.
    """

    def gradients(
        original: Callable, /, ys: Any, xs: Any, grad_ys: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        def differentiate(_: tf.GradientTape, target: Any, sources: Any, starts: Any) -> Any:
            return original(target, sources, starts, *args, **kwargs)

        return on_gradient(differentiate, tf.GradientTape(), ys, tf.nest.flatten(xs), grad_ys)

    def jacobian(
        original: Callable, tape: Any, /, target: Any, sources: Any, *args: Any, **kwargs: Any
    ) -> Any:
        differentiate = functools.partial(original, tape, target, sources, *args, **kwargs)
        return on_jacobian(differentiate, target, sources, False)

    def batch_jacobian(
        original: Callable, tape: Any, /, target: Any, source: Any, *args: Any, **kwargs: Any
    ) -> Any:
        differentiate = functools.partial(original, tape, target, source, *args, **kwargs)
        return on_jacobian(differentiate, target, source, True)

    with (
        replaced_here(tf, "gradients", gradients),
        replaced_here(tf.GradientTape, "jacobian", jacobian),
        replaced_here(tf.GradientTape, "batch_jacobian", batch_jacobian),
    ):
        yield


def _are_variables(sources: Any) -> bool:
    return all(hasattr(source, "assign") for source in tf.nest.flatten(sources))
