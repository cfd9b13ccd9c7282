"""Gossip: workers average their models with those of partners that they draw at random."""

from collections.abc import Callable, Iterable, Sequence
from numbers import Integral
from typing import Any

import tensorflow as tf

from tf_syncdist.cluster.ports import listening_host
from tf_syncdist.mixing.center_policies import AsyncCenter, serialize
from tf_syncdist.strategies.nonblocking_strategy import NonblockingStrategy
from tf_syncdist.training.job import options
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.training.model_mixing.exchangers import MODES, GossipExchanger
from tf_syncdist.transport.models.peer_server import PeerServer
from tf_syncdist.transport.session.session import SessionConfig


class GossipStrategy(NonblockingStrategy):
    """Every worker trains a model of its own and averages it, after its step, with a partner's.

    Models do not pass through a service: each worker serves its own to the others. The aggregation
    service only tells who is there, and where. Workers never wait for one another: what a partner
    has shown last may be some steps old, but it is always whole. The batch size given to
    `model.fit` is that of each worker, and an epoch is one pass over the data, of which every
    worker takes its share.

    Evaluate, predict, save, get_weights and checkpoints see the mean of the models of all workers
    that train this model now, or have ended; training goes on with each worker's own. Statistics of
    batch normalization are mixed like parameters; what optimizers hold stays with each worker.
    Metrics and callbacks are each worker's own, and so is the end of a fit. A worker that comes
    late begins with the model of another one.

    A partner that does not answer costs `partner_timeout_seconds` once. It is not drawn again until
    it is heard of again.

    A worker serves at its own address in the cluster. Where the cluster has no `ps` task, a service
    has the address of each machine's first worker, so this one serves at another port of the same
    host; use a `ps` task where a firewall allows the ports of the cluster only. Models travel on
    plain TCP sockets, with TLS if that is given.

    Args:
        mode: "pull" fetches the partner's model and averages with it. "push" sends the worker's own
            model, and averages with those that others have sent meanwhile. Use "push" if some
            workers are much slower than others, because their old models would hold back those
            that fetch them. Default: "pull".
        period: Models are averaged in every `period`-th step. Raise it if the network is slow;
            models are then further apart. Default: 1.
        partners: From which workers each one draws its partner: "uniform" for all, or a list of
            indices. The list must contain the worker itself; if it draws itself, it averages with
            nobody in that step. Default: "uniform".
        partner_timeout_seconds: How long a partner may take to answer, plus a second for every
            10 MiB of the model. Default: 2.
        cluster_resolver: See `SyncReplicasStrategy`, as for all that are not listed.
        insecure: See `SyncReplicasStrategy`; it is about the address of every worker here.
        tls_cert: See `SyncReplicasStrategy`; every worker serves with it.
        timeout_seconds: How long to wait for a model at the start.

    Raises:
        ValueError: If an argument cannot be.
        CredentialsError: If a certificate, key or token cannot be used or would be exposed.
        AggregatorUnreachableError: If the service does not answer in time.

    Example:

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
        connection = ConnectionOptions.among(locals())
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
                f"worker {role.task_index} serves its model at port {server.port}, since {port}, "
                "which the cluster names, is taken"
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
            "`partners` must have the worker itself in it, because a worker that draws itself "
            "keeps its model, as the rule of gossip wants. "
            f"Received: partners={partners!r} on worker {worker}. Add {worker}."
        )
    return indices
