"""Workers of a gossip without programs, and what the service would tell them."""

import time
from collections.abc import Mapping, Sequence
from types import SimpleNamespace

import numpy as np

from tf_syncdist.strategies.learners.exchangers import GossipExchanger
from tf_syncdist.transport.models.peer_server import PeerServer
from tf_syncdist.transport.wire.credentials import Credentials

SHAPES = [(3, 5), (7,), ()]
SPECS = [(f"v{i}", "float32", shape) for i, shape in enumerate(SHAPES)]
SEED = 5
# Partners that answer at all are given so long.
PATIENCE_SECONDS = 30.0


def filled(value: float) -> list[np.ndarray]:
    """A model of one value."""
    return [np.full(int(np.prod(s)), value, "f4") for s in SHAPES]


def value_of(values: list[np.ndarray]) -> float:
    """The one value of a model; all parts of it must be of the same step."""
    (value,) = {float(x) for v in values for x in v}
    return value


class Peer:
    """One worker without a program, which is its own session."""

    def __init__(self, mesh: Mesh, worker: int, mode: str, candidates: list[int]) -> None:
        self.notices: list[str] = []
        self.mesh = mesh
        self.worker = worker
        self.config = SimpleNamespace(
            worker=worker, num_workers=3, credentials=mesh.credentials, addresses=("",)
        )
        self.job_seed, self.center = SEED, self
        self.key: tuple[int, int] | None = None
        self.came_again = None
        self.server = PeerServer(credentials=mesh.credentials)
        self.gossip = GossipExchanger(
            self, mode, self.server, candidates, PATIENCE_SECONDS, self.notices.append
        )

    @property
    def job_state(self) -> SimpleNamespace:
        """Where the workers are."""
        return SimpleNamespace(partners=(self.mesh.live, self.mesh.done))

    def open_center(
        self, variables: object, cut: object, values: Sequence, key: tuple[int, int]
    ) -> tuple[Sequence, tuple[int, int]]:
        """Says whose model a training has begun with."""
        if self.key is None:
            key = max(self.mesh.begun, default=key)
        self.key = key
        return self.mesh.begun.setdefault(key, values), key

    def mix(self, values: Sequence) -> tuple[Sequence, object]:
        """Takes note that another one begins a training."""
        begun = self.mesh.begun[self.key]
        self.mesh.begun[self.key] = [begun[0] + values[0]]
        return self.mesh.begun[self.key], SimpleNamespace()

    def check(self) -> None:
        """The connection is there."""

    @property
    def partners(self) -> object:
        """The others, as this one sees them."""
        return self.gossip._partners  # noqa: SLF001

    def start(self, value: float, key: tuple[int, int] = (1, 0)) -> float:
        """Begins with a model and returns with which it really does."""
        return value_of(self.gossip.start(SPECS, filled(value), key)[0])

    def exchange(self, step: int, value: float) -> float:
        """Mixes a model of one value."""
        return value_of(self.gossip.exchange(step, filled(value)))

    def wait_until_present(self, workers: list[int]) -> None:
        """Waits until these answer."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while not self.partners.present().issuperset(workers):
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def wait_for_partners(self, seconds: float) -> None:
        """Gives partners so long from now on."""
        self.partners._timeout = seconds

    def close(self) -> None:
        """Ends it."""
        self.gossip.close()
        self.server.close()


class Mesh:
    """Some workers, and what the service would tell them of each other."""

    def __init__(self) -> None:
        self.credentials = Credentials(token="a token")
        self.live: Mapping[int, str] = {}
        self.done: Mapping[int, str] = {}
        # By training: the number of the worker whose model it has begun with.
        self.begun: dict[tuple[int, int], Sequence] = {}
        self.peers: list[Peer] = []

    def add(self, worker: int, mode: str = "pull", candidates: list[int] | None = None) -> Peer:
        """Adds a worker, of three by default."""
        peer = Peer(self, worker, mode, [0, 1, 2] if candidates is None else candidates)
        self.peers.append(peer)
        self.live = {**self.live, worker: f"127.0.0.1:{peer.server.port}"}
        return peer


def drawn(peer: Peer, steps: int) -> list[int]:
    """The partners that a worker is going to draw, if all are there."""
    random = np.random.default_rng([SEED, peer.worker])
    return [int(random.integers(3)) for _ in range(steps)]
