"""Asynchronous elastic averaging SGD (EASGD), as a tf.distribute strategy."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.mixing import averaging
from tf_syncdist.mixing.center_policies import ElasticCenter, serialize
from tf_syncdist.strategies.nonblocking_strategy import NonblockingStrategy
from tf_syncdist.transport.session.session import SessionConfig
from tf_syncdist.worker.options import ConnectionOptions


class ElasticAveragingStrategy(NonblockingStrategy):
    """Asynchronous elastic averaging SGD (EASGD): local models are pulled towards a central model.

    Each worker trains its own model, and the aggregation service holds the central model (the
    *center*). While a worker computes a step, it sends its weights to the service and receives the
    center's weights. The two models then move towards each other by the fraction `moving_rate` of
    their difference. Workers never wait for each other.

    Each worker uses one device. The batch size that you pass to `fit` is the per-worker batch size,
    and an epoch is one pass over the data, sharded across the workers.

    `evaluate`, `predict`, `save`, `get_weights` and checkpoints use the center, and a worker that
    joins late starts from it. Batch normalization statistics are averaged like weights. Optimizer
    state, metrics and callbacks are local, and each worker finishes `fit` independently.

    For the arguments that are not listed here, see `SyncReplicasStrategy`.

    Args:
        moving_rate: Fraction of their difference by which a worker's model and the center move
            towards each other; above 0 and below 1. Lower it to let workers explore further from
            the center. Default: 0.8 / workers, which is stable for any number of workers.
        period: Models are averaged every `period` steps. Increase it on a slow network; the models
            then drift further apart. Default: 1.
        transport: See `SyncReplicasStrategy`. The service's replies never use shared memory.
        timeout_seconds: How long to wait for the initial center and for each reply of the service.
            Default: 600.

    Raises:
        ValueError: If an argument is invalid, or the worker has several devices.
        CredentialsError: If a certificate, key or token is unusable or would be exposed.
        AggregatorUnreachableError: If the aggregation service does not answer in time.

    Examples:
        >>> import keras
        >>> strategy = ElasticAveragingStrategy()
        >>> with strategy.scope():
        ...     model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        ...     model.compile("sgd", "mse")

    References:
        Zhang, Choromanska, LeCun: Deep learning with Elastic Averaging SGD, arXiv 1412.6651; Jin,
        Yuan, Iandola, Keutzer: How to scale distributed deep learning?, arXiv 1611.04581.
    """

    def __init__(
        self,
        moving_rate: float | None = None,
        period: int = 1,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None = None,
        *,
        insecure: bool = False,
        tls_cert: str | None = None,
        tls_key: str | None = None,
        tls_ca: str | None = None,
        token: str | None = None,
        transport: str = "auto",
        detection_seconds: float = 3.0,
        limit_gbps: float | None = None,
        connect_timeout_seconds: float = 30.0,
        timeout_seconds: float = 600.0,
        print_report: bool = True,
        status_port: int | None = None,
    ) -> None:
        if moving_rate is not None:
            ElasticCenter(moving_rate)
        self._moving_rate = moving_rate
        super().__init__(cluster_resolver, period, ConnectionOptions.checked(locals()))

    @property
    def moving_rate(self) -> float:
        """The moving rate in effect (alpha in the EASGD paper)."""
        if self._moving_rate is None:
            return averaging.default_moving_rate(self.num_workers)
        return self._moving_rate

    def _session_config(self) -> SessionConfig:
        center = serialize(ElasticCenter(self.moving_rate))
        return super()._session_config()._replace(center=center)

    def _mixed(self, compute: Callable[[], Any], own: list[tf.Variable]) -> Any:
        before = [v.read_value() for v in own]
        # Travels while the step is computed.
        center = self._exchange(before)
        found = compute()
        for variable, model, other in zip(own, before, center, strict=True):
            given = averaging.correction_of(model, other, self.moving_rate)
            variable.assign_sub(given, read_value=False)
        return found
