"""Asynchronous model averaging, with a central model or with gossip peers.

Models are flat arrays, so TensorFlow is not needed. Exchangers are not thread-safe.
"""

import dataclasses
import secrets
import time
from collections.abc import Callable, Collection, Sequence

import numpy as np

from tf_syncdist.mixing import gossip
from tf_syncdist.observability.mixing_reports import Exchanges
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.transport.models.model_format import ModelFormat
from tf_syncdist.transport.models.model_holder import Model
from tf_syncdist.transport.models.partners import Partners
from tf_syncdist.transport.models.peer_server import PeerServer
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.session.state_transfer import Spec

Values = Sequence[np.ndarray]
# Identifies a training: the `fit` in which it began, and how often the user's script had assigned
# the variables within that `fit`.
Key = tuple[int, int]

MODES = ("pull", "push")

_LOOK_SECONDS = 0.02
# A float64 represents 53 bits exactly.
_NUMBER_BITS = 53
# How long to wait for initial weights from a busy peer, before this worker offers its own.
_BEGIN_SECONDS = 5.0


@dataclasses.dataclass(eq=False)
class Exchanger:
    """Averages a worker's model with the central model on the aggregation service."""

    session: Session

    def __post_init__(self) -> None:
        self.counts = Exchanges()
        # A cleanup callback, and a thread-safe one that aborts waits outside the session.
        self.ends: tuple[Callable[[], None], ...] = ()

    def start(self, variables: Sequence[Spec], values: Values, key: Key) -> tuple[Values, Key]:
        """Joins model averaging; returns the initial weights and the ID of the training joined.

        `values` are the weights that the user's script has created. A new `key` invalidates earlier
        averaging. A late worker joins the other workers' training, whatever its `key`.
        """
        config = self.session.config
        tensors = [TensorSpec(value.dtype.name, value.shape) for value in values]
        cut = plan(tensors, None, len(config.addresses), config.num_workers)
        return self.session.center.open_center(variables, cut, values, key)

    def exchange(self, step: int, values: Values) -> Values:
        """Sends this worker's weights or their change for averaging, and returns the reply.

        `step` is the number of steps that the worker has started. The result consists of new arrays
        or of the given ones.
        """
        center, mixed = self.session.center.mix(values)
        is_mixed = mixed.too_stale < mixed.slices
        # Like the service, count staleness only for accepted updates.
        staleness = mixed.staleness if is_mixed else 0
        self._count(staleness, exchanges=1, mixed=is_mixed, too_stale=mixed.too_stale > 0)
        return center

    def consensus(self, step: int, values: Values, in_run: bool) -> Values:
        """Returns the job's consensus weights, given this worker's own `values`.

        `in_run` means that a step is in progress, so `values` may be partly updated.
        """
        return self.session.center.read_center()

    def _count(self, staleness: int = 0, **more: int) -> None:
        counts = self.counts
        self.counts = counts._replace(
            staleness_sum=counts.staleness_sum + staleness,
            staleness_max=max(counts.staleness_max, staleness),
            **{name: getattr(counts, name) + int(count) for name, count in more.items()},
        )


@dataclasses.dataclass(eq=False)
class GossipExchanger(Exchanger):
    """Averages one worker's model directly with those of its peers.

    The service's central model is a single number, which identifies the worker that supplies the
    initial weights. That worker is thus chosen as for a real central model. See `GossipStrategy`
    for `mode`. Partners are drawn from `candidates`, which include this worker.
    """

    mode: str
    server: PeerServer
    candidates: Sequence[int]
    timeout_seconds: float
    on_notice: Callable[[str], None]

    def __post_init__(self) -> None:
        super().__post_init__()
        worker, credentials = self.session.config.worker, self.session.config.credentials
        self._worker = worker
        self._partners = Partners(worker, self.timeout_seconds, credentials, self.on_notice)
        self.ends = (self.close, self._partners.close)
        # Set by `start`.
        self._random: np.random.Generator

    def start(self, variables: Sequence[Spec], values: Values, key: Key) -> tuple[Values, Key]:
        """Returns the weights of the peer with the most steps, or else `values`, and the key.

        Logs a message if the job is in progress but no worker has its model any more.
        """
        session, is_first = self.session, self.server.shown is None
        number = float(secrets.randbits(_NUMBER_BITS))
        (begun,), key = super().start(variables, [np.array([number])], key)
        seed = session.job_seed
        if is_first:
            self._random = np.random.default_rng([seed, self._worker])
        models = ModelFormat(variables, seed, self._worker, key)
        self.server.begin(models)
        self._partners.begin(models)
        model = self._wait_for_model(number, float(begun[0]))
        if model is None and is_first and session.came_again is not None:
            self.on_notice(
                f"no peer has a copy of the job's model, so worker {self._worker} starts from its "
                "own weights; load a checkpoint, if you have one, to keep earlier progress"
            )
        model = model or Model(0, values)
        self.server.publish(model)
        return model.values, key

    def exchange(self, step: int, values: Values) -> Values:
        """Returns this worker's weights after averaging them with peers, if any responded."""
        live = {*self._look_around(), self._worker}
        shown = self.server.publish(Model(step, values))
        present = self._partners.present() & live
        there = [c for c in self.candidates if c in present]
        partner = there[gossip.drawn(self._random, len(there))]
        is_self = partner == self._worker
        self._count(exchanges=1, with_itself=is_self)
        if self.mode == "pull":
            return values if is_self else self._pull(partner, step, values)
        if not is_self and not self._partners.push(partner, shown):
            self._count(failed=1)
        count, totals = self.server.take_pushed()
        self._count(mixed=count)
        return [gossip.pushed(v, t, count, is_self) for v, t in zip(values, totals, strict=True)]

    def consensus(self, step: int, values: Values, in_run: bool) -> Values:
        """Returns the mean of the models that the workers have published, including this one.

        During a step, this worker's last published model is used.
        """
        self._look_around()
        if not in_run:
            self.server.publish(Model(step, values))
        # Sum in the same order on all workers, for bit-identical results.
        total, count = [np.zeros(v.size) for v in values], 0
        for worker in sorted(self._partners.present()):
            is_self = worker == self._worker
            model = self.server.shown if is_self else self._partners.pull(worker)
            if model is not None:
                count += 1
                for t, v in zip(total, model.values, strict=True):
                    t += v
        return [(t / count).astype(v.dtype) for t, v in zip(total, values, strict=True)]

    def close(self) -> None:
        self._partners.close()
        self.server.close()

    # Helpers.

    def _wait_for_model(self, number: float, begun: float) -> Model | None:
        """Waits for and returns the weights of the peer that has taken the most steps.

        Returns `None` if no peer has a model and training starts from this worker's, which is the
        case if `number` equals `begun`.
        """
        give_up_at = time.monotonic() + _BEGIN_SECONDS
        while (model := self._furthest()) is None and begun != number:
            self.session.check()
            if time.monotonic() > give_up_at:
                # All holders of the model are lost. The service accepts one replacement.
                (found,), _ = self.session.center.mix([np.array([number - begun])])
                begun = float(found[0])
                give_up_at = time.monotonic() + _BEGIN_SECONDS
            time.sleep(_LOOK_SECONDS)
        return model

    def _furthest(self) -> Model | None:
        self._look_around()
        others = self._partners.present() - {self._worker}
        steps = {w: step for w in others if (step := self._partners.step_of(w)) is not None}
        for worker in sorted(steps, key=lambda w: (-steps[w], w)):
            model = self._partners.pull(worker)
            if model is not None:
                return model
        return None

    def _look_around(self) -> Collection[int]:
        """Refreshes the peers' addresses; returns the workers that have not finished."""
        live, done = self.session.job_state.partners
        self._partners.update({**done, **live})
        return live

    def _pull(self, partner: int, step: int, values: Values) -> Values:
        model = self._partners.pull(partner)
        if model is None:
            # A responsive peer that has no model yet does not count as a failure.
            self._count(failed=partner not in self._partners.present())
            return values
        self._count(abs(step - model.version), mixed=1)
        return [gossip.pulled(v, other) for v, other in zip(values, model.values, strict=True)]
