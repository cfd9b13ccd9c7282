"""Gossip: workers average their models with those of partners that they draw at random."""

from collections.abc import Callable, Iterable, Sequence
from numbers import Integral
from typing import Any

import tensorflow as tf

from tf_syncdist.cluster.ports import listening_host
from tf_syncdist.mixing.center_policies import AsyncCenter, serialize
from tf_syncdist.strategies.learners.exchangers import MODES, GossipExchanger
from tf_syncdist.strategies.nonblocking_strategy import NonblockingStrategy
from tf_syncdist.transport.models.peer_server import PeerServer
from tf_syncdist.transport.session.session import SessionConfig
from tf_syncdist.worker import options
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.options import ConnectionOptions


class GossipStrategy(NonblockingStrategy):
    """Asynchronous gossip SGD: each worker averages its model with that of a random peer.

    Each worker trains its own model and, after a step, averages it with a partner's model. Models
    are sent peer to peer; the aggregation service only tracks membership and addresses. Workers
    never wait for each other's steps, so a partner's model may be a few steps old, but it is always
    a consistent snapshot.

    Each worker uses one device. The batch size that you pass to `fit` is the per-worker batch size,
    and an epoch is one pass over the data, sharded across the workers.

    `evaluate`, `predict`, `save`, `get_weights` and checkpoints use the mean model of all workers
    that are training this model or have finished. Training continues with each worker's own model,
    and a worker that joins late copies a peer's model. Batch normalization statistics are averaged
    like weights. Optimizer state, metrics and callbacks are local, and each worker finishes `fit`
    independently.

    Each worker serves its model over TCP, with TLS if configured, at its address in the cluster
    spec. Without a `ps` task, an aggregation service occupies the address of each machine's first
    worker, which therefore serves its model on another port. Add a `ps` task if a firewall allows
    only the ports in the cluster spec.

    For the arguments that are not listed here, see `SyncReplicasStrategy`. This strategy has no
    `transport` and no `limit_gbps` argument.

    Args:
        mode: With "pull", a worker fetches its partner's model and averages with it. With "push",
            it sends its model to the partner and averages with the models that it has received. Use
            "push" if some workers are much slower than others, because their stale models would
            hold back the workers that fetch them. Default: "pull".
        period: Models are averaged every `period` steps. Increase it on a slow network; the models
            then drift further apart. Default: 1.
        partners: The workers from which this worker draws its partner: "uniform" for all, or a list
            of worker indices. The list must include this worker; when a worker draws itself, it
            contacts no peer in that step. Default: "uniform".
        partner_timeout_seconds: How long to wait for a partner, plus 1 s per 10 MiB of weights.
            After a timeout, the partner is not drawn again until it is known to be alive. Default:
            2.
        insecure: See `SyncReplicasStrategy`. Also applies to each worker's model server.
        tls_cert: See `SyncReplicasStrategy`. Every worker also uses it as a server certificate.
        timeout_seconds: How long to wait for the initial model. Default: 600.

    Raises:
        ValueError: If an argument is invalid, or the worker has several devices.
        CredentialsError: If a certificate, key or token is unusable or would be exposed.
        AggregatorUnreachableError: If the aggregation service does not answer in time.

    Examples:
        >>> import keras
        >>> strategy = GossipStrategy(mode="pull")
        >>> with strategy.scope():
        ...     model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        ...     model.compile("sgd", "mse")

    References:
        Jin, Yuan, Iandola, Keutzer: How to scale distributed deep learning?, arXiv 1611.04581,
        gossiping SGD.
    """

    def __init__(
        self,
        mode: str = "pull",
        period: int = 1,
        partners: str | Sequence[int] = "uniform",
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None = None,
        *,
        partner_timeout_seconds: float = 2.0,
        insecure: bool = False,
        tls_cert: str | None = None,
        tls_key: str | None = None,
        tls_ca: str | None = None,
        token: str | None = None,
        detection_seconds: float = 3.0,
        connect_timeout_seconds: float = 30.0,
        timeout_seconds: float = 600.0,
        print_report: bool = True,
        status_port: int | None = None,
    ) -> None:
        options.check_choice("mode", mode, MODES)
        if not 0 < partner_timeout_seconds <= 600:
            raise ValueError(
                "`partner_timeout_seconds` must be above 0 and at most 600. Received: "
                f"partner_timeout_seconds={partner_timeout_seconds!r}."
            )
        self._mode = mode
        self._partners = partners
        self._partner_timeout = partner_timeout_seconds
        self._server: PeerServer | None = None
        connection = ConnectionOptions.checked(locals())
        try:
            super().__init__(cluster_resolver, period, connection)
        except BaseException:
            if self._server is not None:
                self._server.close()
            raise

    def _session_config(self) -> SessionConfig:
        role, config = self._role, super()._session_config()
        credentials = config.credentials
        self._candidates = _candidates(self._partners, role.task_index, role.num_workers)
        # Where there are `ps` tasks, a firewall may let others in at a worker's own address only.
        standbys = tuple(there for there in config.standbys if there.is_ps or not role.aggregators)
        name, _, port = role.address.rpartition(":")
        allowed = credentials.uses_tls or credentials.insecure
        bound = listening_host(role.address, role.addresses, allowed)
        services = {*role.service_addresses, *(there.address for there in standbys)}
        try:
            server = PeerServer(bound, 0 if role.address in services else int(port), credentials)
        except OSError:
            server = PeerServer(bound, 0, credentials)
            say(
                f"worker {role.task_index} serves its model at port {server.port}, because port "
                f"{port} from the cluster spec is in use"
            )
        self._server = server
        return config._replace(
            # It says whose model all begin with, which one worker at a time may change.
            center=serialize(AsyncCenter(max_staleness=0)),
            serves=f"{name}:{server.port}",
            standbys=standbys,
        )

    def _described(self) -> str:
        return f"{type(self).__name__}(mode={self._mode!r}, period={self._period})"

    def _make_exchanger(self) -> GossipExchanger:
        session, patience = self._member.session, self._partner_timeout
        return GossipExchanger(session, self._mode, self._server, self._candidates, patience, say)

    def _mixed(self, compute: Callable[[], Any], own: list[tf.Variable]) -> Any:
        found = compute()
        mixed = self._exchange([v.read_value() for v in own])
        for variable, value in zip(own, mixed, strict=True):
            variable.assign(value, read_value=False)
        return found


def _candidates(partners: str | Sequence[int], worker: int, num_workers: int) -> Sequence[int]:
    """Returns the workers among which one draws its partner, itself included."""
    if isinstance(partners, str) and partners == "uniform":
        return range(num_workers)
    indices = list(partners) if isinstance(partners, Iterable) else []
    known = all(isinstance(i, Integral) and 0 <= i < num_workers for i in indices)
    if not indices or not known:
        raise ValueError(
            f'`partners` must be "uniform", or a list of workers from 0 to {num_workers - 1}. '
            f"Received: partners={partners!r}."
        )
    if worker not in indices:
        raise ValueError(
            "`partners` must include the worker itself, because gossip SGD requires that a worker "
            f"can draw itself and keep its model. Received: partners={partners!r} on worker "
            f"{worker}. Add {worker} to the list."
        )
    return indices
