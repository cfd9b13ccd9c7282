"""The asynchronous parameter server: every worker's step is added as soon as it is made."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.mixing.center_policies import AsyncCenter, serialize
from tf_syncdist.strategies.nonblocking_strategy import NonblockingStrategy
from tf_syncdist.transport.session.session import SessionConfig
from tf_syncdist.worker.options import ConnectionOptions


class AsyncStrategy(NonblockingStrategy):
    """Asynchronous SGD with a parameter server.

    Each worker takes a step with its own optimizer and sends the resulting weight change to the
    aggregation service. The service adds the change to the shared parameters and returns their
    current values. Workers never wait for each other.

    The *staleness* of an update is the number of updates that the service has applied since the
    worker read the parameters: about p - 1 with p equally fast workers. Because p updates are
    applied in the time of one step, you may need a lower learning rate than on a single worker.

    Each worker uses one device. The batch size that you pass to `fit` is the per-worker batch size,
    and an epoch is one pass over the data, sharded across the workers.

    `evaluate`, `predict`, `save`, `get_weights` and checkpoints use the current shared parameters,
    and a worker that joins late starts from them. Batch normalization statistics are shared like
    weights. Optimizer state, metrics and callbacks are local, and each worker finishes `fit`
    independently.

    For the arguments that are not listed here, see `SyncReplicasStrategy`.

    Args:
        max_staleness: The service discards an update with a higher staleness, and the worker
            continues from the current parameters. Set it if a straggler's updates harm convergence.
            A value below p - 1 discards updates of all workers. The limit applies to each slice,
            so an update may be applied in part. Default: `None` (no limit).
        transport: See `SyncReplicasStrategy`. The service's replies never use shared memory.
        timeout_seconds: How long to wait for the initial parameters and for each reply of the
            service. Default: 600.

    Raises:
        ValueError: If an argument is invalid, or the worker has several devices.
        CredentialsError: If a certificate, key or token is unusable or would be exposed.
        AggregatorUnreachableError: If the aggregation service does not answer in time.

    Examples:
        >>> import keras
        >>> strategy = AsyncStrategy()
        >>> with strategy.scope():
        ...     model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        ...     model.compile("sgd", "mse")

    References:
        Dean et al.: Large Scale Distributed Deep Networks, NIPS 2012, section 4.1 (Downpour SGD).
    """

    def __init__(
        self,
        max_staleness: int | None = None,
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
        self._policy = AsyncCenter(max_staleness)
        super().__init__(cluster_resolver, 1, ConnectionOptions.checked(locals()))

    def _session_config(self) -> SessionConfig:
        return super()._session_config()._replace(center=serialize(self._policy))

    def _described(self) -> str:
        return f"{type(self).__name__}()"

    def _mixed(self, compute: Callable[[], Any], own: list[tf.Variable]) -> Any:
        pulled = [v.read_value() for v in own]
        found = compute()
        # For plain SGD that is the negative gradient times the learning rate.
        differences = [v.read_value() - p for v, p in zip(own, pulled, strict=True)]
        for variable, current in zip(own, self._exchange(differences), strict=True):
            variable.assign(current, read_value=False)
        return found
