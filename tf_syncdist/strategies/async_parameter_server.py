"""The asynchronous parameter server: every worker's step is added as soon as it is made."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.mixing.center_policies import AsyncCenter, serialize
from tf_syncdist.strategies.nonblocking_strategy import NonblockingStrategy
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.transport.session.session import SessionConfig


class AsyncStrategy(NonblockingStrategy):
    """Every worker computes with the parameters of a moment ago, and pushes what its step changes.

    The worker's own optimizer makes the step; the difference goes to the service, which adds it and
    answers with the current parameters, everybody's steps in them. Workers never wait for one
    another. A step is *stale* by as many others as were added since its worker read the parameters;
    with p equally fast workers that is about p - 1. The batch size given to `model.fit` is that of
    each worker's step, and an epoch is one pass over the data, of which every worker takes its
    share. As p steps are added in the time of one, a lower learning rate than a single worker's may
    be needed.

    Evaluate, predict, save, get_weights and checkpoints see the current parameters. Statistics of
    batch normalization travel like parameters; what optimizers hold stays with each worker. Metrics
    and callbacks are each worker's own, and so is the end of a fit. A worker that comes late begins
    with the current parameters.

    Args:
        max_staleness: A step that is staler than this is left out, and its worker continues from
            the current parameters. Set it if a slow worker's steps do harm; below p - 1, the steps
            of all workers are wasted. Default: `None`, no limit.
        cluster_resolver: See `SyncReplicasStrategy`, as for all that are not listed.
        transport: See `SyncReplicasStrategy`; what the service answers never travels through shared
            memory.
        timeout_seconds: How long to wait for the service's answers, and for the first parameters.

    Raises:
        ValueError: If an argument cannot be.
        CredentialsError: If a certificate, key or token cannot be used or would be exposed.
        AggregatorUnreachableError: If the service does not answer in time.

    Example:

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
        connection = ConnectionOptions.among(locals())
        super().__init__(cluster_resolver, 1, connection)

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
