"""Variables that can be used as numbers, as those of a program without a strategy can.

TensorFlow's distributed variables lack the conversions, so `float(optimizer.learning_rate)` and a
metric whose `result()` is its variable fail under any `tf.distribute` strategy.
"""

from collections.abc import Callable, Mapping
from typing import Any

import tensorflow as tf

from tf_syncdist.training.tf_internals import adapter


def outside_of_run(received: str) -> ValueError:
    return ValueError(
        "Expected gradients to be computed and applied in a function that `strategy.run` calls, "
        "because only there do workers train together. "
        f"Received: {received} outside of `strategy.run`. Put the step of your loop into a "
        "function, and call `strategy.run(step, args=(x, y))` for each batch."
    )


_OF_ONE = (tf.VariableAggregation.NONE, tf.VariableAggregation.ONLY_FIRST_REPLICA)


class _Number:
    def __float__(self: Any) -> float:
        return float(self.numpy())

    def __int__(self: Any) -> int:
        return int(self.numpy())

    def __complex__(self: Any) -> complex:
        return complex(self.numpy())


class MirroredNumber(_Number, adapter.MirroredVariable):
    """A variable that is the same on all devices of a worker.

    A graph that has captured the handle reads without a word.

    Attributes:
        assigned: How often Python has assigned a value, which a graph does without a word.
        on_use: Is told of the variable before it is read or written.
        on_write: Is told of it after it was written, and of the operation that did so, if any.
        copies: What learners have in its place, if there are any; see `learners`.
        move: By how much their central model moved last; see `central_model`.
    """

    assigned = 0
    copies: tuple[tf.Variable, ...] = ()
    move: tf.Variable | None = None
    on_use: Callable[[tf.Variable], None] = staticmethod(lambda variable: None)
    on_write: Callable[[tf.Variable, Any], None] = staticmethod(lambda variable, by: None)

    @property
    def handle(self) -> Any:
        self.on_use(self)
        try:
            return super().handle
        except ValueError as e:
            # TensorFlow's error names the handle, and not `strategy.run`.
            name = self.name.split(":")[0]
            raise outside_of_run(f"a gradient of, or a lookup in, the variable {name!r}") from e

    def _get_replica(self, replica_id: int) -> Any:
        # All that reads a value comes by here.
        self.on_use(self)
        return super()._get_replica(replica_id)

    def _update(self, *args: Any, **kwargs: Any) -> Any:
        self.on_use(self)
        self.assigned += tf.executing_eagerly()
        found = super()._update(*args, **kwargs)
        self.on_write(self, found)
        return found

    # TensorFlow would restore it from a checkpoint without a word.

    def _serialize_to_tensors(self) -> dict[str, tf.Tensor]:
        return {"VARIABLE_VALUE": self.read_value()}

    def _restore_from_tensors(self, restored: Mapping[str, tf.Tensor]) -> Any:
        return self.assign(restored["VARIABLE_VALUE"])


class MetricNumber(_Number, adapter.SyncOnReadVariable):
    """A variable that each device, or learner, has for itself, and that is combined when read.

    Where no sum or mean is asked for, TensorFlow would not ask the strategy.
    """

    copies = property(adapter.components, adapter.set_components)

    def _get_cross_replica(self) -> Any:
        if self.aggregation not in _OF_ONE:
            return super()._get_cross_replica()
        found = None
        if tf.executing_eagerly():
            found = self._distribute_strategy._read_metric(self)
        return adapter.components(self)[0] if found is None else found

    def value(self) -> Any:
        if self.aggregation in _OF_ONE and tf.distribute.in_cross_replica_context():
            return tf.identity(self._get_cross_replica())
        return super().value()


_CLASSES = {adapter.MirroredVariable: MirroredNumber, adapter.SyncOnReadVariable: MetricNumber}


def make_number(variable: tf.Variable) -> None:
    """Lets a distributed variable be used as a number.

    TensorFlow chooses the class of a strategy's variables from a table of its own, so theirs is
    changed after they are made.
    """
    variable.__class__ = _CLASSES.get(type(variable), type(variable))
