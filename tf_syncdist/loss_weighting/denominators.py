"""The denominators of a masked mean, by which a worker's gradients are weighted under a cutoff.

`analysis/masked_mean.py` explains why that is exact.
"""

from typing import Any

import tensorflow as tf

# The weight of examples that are all masked. It is negligible beside any other, but keeps the
# gradient of the regularizers if all accepted examples are masked.
_MASKED_WEIGHT = 1e-20


class Denominators:
    """The weight of each device's gradients in one step.

    The weights are not normalized, because no constant near them is certain to be the same on all
    workers, whose batches may differ in size and padding.
    """

    def __init__(self) -> None:
        self._weights: dict[int, tf.Tensor] = {}

    @property
    def own(self) -> tf.Tensor | None:
        """The current replica's weight; `None` until its step has reached the denominator."""
        return self._weights.get(_replica()) if self._weights else None

    @own.setter
    def own(self, weight: tf.Tensor | None) -> None:
        if weight is not None:
            self._weights[_replica()] = weight

    def record(self, denominator: tf.Tensor, share: Any) -> tf.Tensor:
        """Records the current replica's denominator, and returns one that is never zero.

        Args:
            denominator: The sum of the replica's mask or sample weights.
            share: Its fraction of the global batch, which is 0 if it computes a padding example.
        """
        is_masked = tf.equal(denominator, 0)
        weight = tf.where(is_masked, _MASKED_WEIGHT, tf.cast(denominator, tf.float32))
        self.own = tf.stop_gradient(tf.where(share > 0, weight, 0.0))
        return tf.where(is_masked, tf.ones_like(denominator), denominator)

    def of_worker(self) -> tf.Tensor | None:
        """Returns the weight of the sum of all devices' gradients; `None` if they have none."""
        weights = list(self._weights.values())
        return tf.add_n(weights) / len(weights) if weights else None


def _replica() -> int:
    return int(tf.get_static_value(tf.distribute.get_replica_context().replica_id_in_sync_group))
