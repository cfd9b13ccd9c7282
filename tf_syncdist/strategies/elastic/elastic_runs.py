"""What is different in the graph if workers share out the pieces of every batch.

    until all pieces are there:   forward, backward for each piece of this worker's share
                                  exchange their sum, and who has computed what
    then:                         apply

Most runs have one exchange. There is another one if a worker is lost, or where a job begins.
"""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.strategies.data import rows
from tf_syncdist.strategies.elastic.elastic_controller import ElasticController
from tf_syncdist.strategies.keras_hooks.compiled_steps import DividedStep, NotDivisibleError
from tf_syncdist.strategies.step.deferred_update_graph import specs_of
from tf_syncdist.strategies.step.step_tracing import Runs
from tf_syncdist.strategies.step.traced_step import TracedStep
from tf_syncdist.strategies.tf_internals import adapter, graph_effects


class ElasticRuns(Runs):
    """Turns Keras' training steps into runs of which each worker computes a share."""

    controller: ElasticController

    def in_pieces(self, model: Any, train_step: Callable, pieces: int, compiles: bool) -> Callable:
        """Returns a (converted) `train_step` that takes the batch of all workers."""

        @adapter.own_code
        def step(data: Any) -> Any:
            try:
                return self._emit_step(DividedStep(model, train_step, compiles), data, pieces)
            except NotDivisibleError as e:
                raise ValueError(
                    "Expected a training step that ends with its only update for elastic=True, "
                    "because workers add up the gradients of several pieces of a batch before it. "
                    f"Received: {e}. Leave `elastic` out."
                ) from None

        return step

    def all_finite(self, optimizer: object, finite: tf.Tensor) -> tf.Tensor:
        raise ValueError(
            "Expected an optimizer without loss scaling for elastic=True, because workers add up "
            "gradients before they know whether all are finite. Received: a LossScaleOptimizer, "
            "which Keras also makes for the dtype policy 'mixed_float16'. Use 'mixed_bfloat16'."
        )

    def on_apply(self, optimizer: object) -> None:
        super().on_apply(optimizer)
        steps = getattr(optimizer, "gradient_accumulation_steps", None)
        if steps and self.site is not None:
            raise ValueError(
                "Expected an optimizer that updates after every batch for elastic=True, because "
                "workers compute a batch piece by piece as it is. Received: "
                f"gradient_accumulation_steps={steps}. Leave it out, and give `fit` a batch size "
                f"that is {steps} times as large."
            )

    def _exchange(self, site: TracedStep, wire: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        raise ValueError(
            "Expected a step of `model.fit` without exchanges of its own for elastic=True, because "
            "workers compute different numbers of pieces. Received: an `all_reduce` of "
            f"{len(wire)} value(s) besides, or a custom training loop. Leave `elastic` out."
        )

    def _emit_step(self, step: DividedStep, data: Any, pieces: int) -> Any:
        site = self.site
        assert site is not None

        def piece(index: Any) -> Any:
            # The rest of the batch stays on the host.
            with tf.device("/CPU:0"):
                return rows.piece(data, index, pieces, least=0)

        example = piece(tf.constant(0))
        traced = step.backward.get_concrete_function(example)
        logs, gradients = traced.structured_outputs
        places = [n for n, g in enumerate(gradients) if g is not None]
        likes = [_like(gradients[n], step.tables[n]) for n in places]
        sums = [tf.TensorSpec(shape, graph_effects.SUM_DTYPES[dtype]) for shape, dtype in likes]
        with tf.device("/CPU:0"):
            size = rows.batch_size(data)

        def add(index: tf.Tensor, share: tf.Tensor, logs: Any, own: list) -> tuple:
            number = share[index]
            part = piece(number)
            logs, found = step.backward(part)
            weight = tf.cast(rows.batch_size(part) / size, tf.float32)
            own = [_plus(o, found[n], weight) for o, n in zip(own, places, strict=True)]
            return index + 1, share, logs, own

        def exchange(_: tf.Tensor, logs: Any) -> tuple:
            like = tf.TensorSpec([None], tf.int32)
            (share,) = adapter.call_python(
                lambda size: [self.controller.take_share(int(size))], [size], [like]
            )
            zeros = [tf.zeros(s.shape, s.dtype) for s in sums]
            _, _, logs, own = tf.while_loop(
                lambda index, share, *_: index < tf.size(share),
                add,
                (tf.constant(0), share, logs, zeros),
                parallel_iterations=1,
            )
            give = self._in_run(lambda arrays: [np.array(self.controller.exchange_share(arrays))])
            sent = [self._as_sent(o) for o in own]
            flag = tf.TensorSpec((), tf.bool)
            (goes_on,) = adapter.call_python(give, sent, [flag], graph_effects.EXCHANGE_NAME)
            return goes_on, logs

        empty = tf.nest.map_structure(lambda t: tf.zeros([d or 0 for d in t.shape], t.dtype), logs)
        goes_on, logs = tf.while_loop(
            lambda goes_on, _: goes_on, exchange, (tf.constant(True), empty), parallel_iterations=1
        )

        def update(totals: Sequence[tf.Tensor]) -> None:
            every: list = [None] * len(gradients)
            for n, total, (_, dtype) in zip(places, totals, likes, strict=True):
                every[n] = tf.cast(total, dtype)
            # They are those of the whole batch, so nothing is left to be scaled.
            with self._on_thread(loss_scale=None, has_total=True):
                step.update(every)

        with tf.control_dependencies([goes_on]):
            update(adapter.call_python(self.controller.take_total, [], sums))
        specs = specs_of([self._as_sent(tf.zeros(s.shape, s.dtype)) for s in sums])

        def replay() -> None:
            with self.strategy.scope():
                self.strategy.extended.call_for_each_replica(
                    lambda: update(
                        adapter.call_python(lambda: self.controller.stored_total(specs), [], sums)
                    )
                )

        site.replay = replay
        return logs


def _like(gradient: Any, table: tf.TensorShape | None) -> tuple[tf.TensorShape, tf.DType]:
    """Returns the shape and the dtype of a gradient, of which there may be some rows only."""
    return (gradient.shape, gradient.dtype) if table is None else (table, gradient[0].dtype)


def _plus(total: tf.Tensor, gradient: Any, weight: Any) -> tf.Tensor:
    """Adds a gradient to a sum; one of some rows of a table is their values and numbers."""
    weight = tf.cast(weight, total.dtype)
    if isinstance(gradient, tuple):
        values, rows = gradient
        return tf.tensor_scatter_nd_add(total, rows[:, None], tf.cast(values, total.dtype) * weight)
    return total + tf.cast(gradient, total.dtype) * weight
