"""Elastic averaging: workers and a center are drawn to one another, and nobody waits."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.mixing import averaging
from tf_syncdist.mixing.center_policies import ElasticCenter, serialize
from tf_syncdist.strategies.nonblocking_strategy import NonblockingStrategy
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.transport.session.session import SessionConfig


class ElasticAveragingStrategy(NonblockingStrategy):
    """Every worker trains a model of its own, tied to a common center as if by a spring.

    After the gradient is computed and before its own step counts, a worker sends its model to the
    center, which the service holds, and is told where the center was. Both then move towards each
    other by the same part of their difference. Workers never wait for one another: each exchange is
    between one worker and the center. The batch size given to `model.fit` is that of each worker,
    and an epoch is one pass over the data, of which every worker takes its share.

    Evaluate, predict, save, get_weights and checkpoints see the center. Statistics of batch
    normalization are mixed like parameters; what optimizers hold stays with each worker. Metrics
    and callbacks are each worker's own, and so is the end of a fit. A worker that comes late begins
    with the center.

    Args:
        moving_rate: By which part of their difference a worker's model and the center approach each
            other, above 0 and below 1. Lower it to let workers explore further from the center.
            Default: `None`, for 0.8 / workers, which is stable for any number of workers.
        period: Models are mixed in every `period`-th step. Raise it if the network is slow; models
            are then further apart. Default: 1.
        cluster_resolver: See `SyncReplicasStrategy`, as for all that are not listed.
        transport: See `SyncReplicasStrategy`; what the service answers never travels through shared
            memory.
        timeout_seconds: How long to wait for the service's answers, and for a center at the start.

    Raises:
        ValueError: If an argument cannot be.
        CredentialsError: If a certificate, key or token cannot be used or would be exposed.
        AggregatorUnreachableError: If the service does not answer in time.

    Example:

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
        connection = ConnectionOptions.among(locals())
        super().__init__(cluster_resolver, period, connection)

    @property
    def moving_rate(self) -> float:
        """alpha: by what part of their difference a model and the center move."""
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
