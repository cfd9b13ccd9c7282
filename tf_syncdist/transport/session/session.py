"""A worker's side of the job: what it has received so far, and waits with deadlines on it."""

import os
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import numpy as np

from tf_syncdist.cluster import departures, failed_tasks
from tf_syncdist.control.shard_config import MAX_SHARDS
from tf_syncdist.errors import WaitTimeoutError
from tf_syncdist.propagation import link_speed
from tf_syncdist.propagation.link_speed import UNMEASURED, LinkSpeed
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.connection import probe_plan
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.connection.link_speeds import behind_thin_links
from tf_syncdist.transport.connection.reachability import MAY_HAVE_FINISHED
from tf_syncdist.transport.session.agreements import EndsClient
from tf_syncdist.transport.session.center import CenterClient
from tf_syncdist.transport.session.collectives import Collectives
from tf_syncdist.transport.session.commits import CommitsClient
from tf_syncdist.transport.session.contributions import ContributionSender
from tf_syncdist.transport.session.exchanges import ExchangesClient
from tf_syncdist.transport.session.excluded_shards import ExcludedShards
from tf_syncdist.transport.session.input_reports import InputReports
from tf_syncdist.transport.session.link import Started
from tf_syncdist.transport.session.local_sums import LocalSumsClient
from tf_syncdist.transport.session.reconnection import Reconnecting
from tf_syncdist.transport.session.result_transfer import ResultTransfer
from tf_syncdist.transport.session.scatter import Scatter
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.session.state_transfer import StateTransfer
from tf_syncdist.transport.session.training_reports import TrainingReports
from tf_syncdist.transport.wire.helper_threads import threads_per_stream

__all__ = ["Session", "SessionConfig"]

# A worker sends heartbeats to machines without a shard only if they are among the first so many.
_MAX_WATCHED = 16

# The coordinator may exit with an evicted worker. It needs this long to publish the new members,
# without which one of two workers would have no quorum for the failover.
_HANDOVER_SECONDS = 2.0

_LINK_SURVEY = Collective("link survey", pb.WAIT_FOR_ALL, pinned=1)
_LINK_TIMING = Collective("link timing", pb.WAIT_FOR_ALL, pinned=1)
_RESIGNATION = Collective("resignation of worker 0", pb.WAIT_FOR_NONE, pinned=1).at(None)


class Session(Reconnecting):
    """Everything a strategy needs from the service.

    Methods that wait take no timeout of their own: the session's deadline applies, and `cancel`
    wakes every wait from another thread. A message for the user goes to `on_notice` or
    `on_warning`. What the parts of a session offer to strategies can be called here.

    Attributes:
        chief: The worker that acts for all: worker 0, or its heir once the job has moved.

    Raises:
        AggregatorUnreachableError: If a shard does not answer in time.
        ServiceError: If the service refuses the worker.
    """

    exchanges: ExchangesClient
    neighbours: LocalSumsClient

    def __init__(
        self,
        config: SessionConfig,
        on_notice: Callable[[str], None],
        on_warning: Callable[[str], None] | None = None,
    ) -> None:
        super().__init__(config, on_notice, on_warning)
        self.route(all_gone=self._on_all_gone)
        self.chief = 0
        # For each former member, the number of steps that this worker had completed when it left.
        self.left_at: dict[int, int] = {}
        self._all_gone = self._is_spread = False
        self._finished: set[int] = set()
        self._link_speed = UNMEASURED
        # On a new stream, they say again what is needed in this order.
        self.shares = ExcludedShards(self) if config.can_move else None
        self.exchanges = exchanges = ExchangesClient(self, self.shares)
        self.sender = ContributionSender(self, exchanges)
        self.neighbours = LocalSumsClient(self, self.sender)
        self.center = CenterClient(self)
        self.states = StateTransfer(self, Scatter(self, self.shares))
        self.collectives = Collectives(self)
        self.ends = ends = EndsClient(self)
        self.commits = CommitsClient(self)
        self.fit_results = ResultTransfer(self)
        self.input_reports = InputReports(self)
        self.training_reports = TrainingReports(self)
        self.unreached: tuple[str, ...] = ()
        """The addresses of machines that had a worker at the start, and no service for all."""

        self.send, self.send_late = self.sender.send, exchanges.send_late
        self.expect, self.receive = exchanges.expect, exchanges.receive
        self.finish, self.resume = exchanges.finish, exchanges.resume
        self.begin_run, self.compute = exchanges.begin_run, exchanges.compute
        self.exchanges_of, self.wait_over = exchanges.exchanges_of, exchanges.wait_over
        self.wait_results = exchanges.wait_results
        self.begin_pass, self.enter_pass = ends.begin_pass, ends.enter_pass
        self.enter_step, self.wait_without_input = ends.enter_step, ends.wait_without_input
        self._connect()
        failed_tasks.note(os.environ, config.address)

    @property
    def counts(self) -> dict[int, int]:
        """How many rounds had which outcome on this worker."""
        return dict(self.exchanges.outcomes)

    @property
    def idle_hosts(self) -> tuple[str, ...]:
        """What has no part of the gradients."""
        shares = self.shares
        if shares is None:
            return ()
        return tuple(map(shares.host, sorted((*shares.last_idle.thin, *shares.last_idle.late))))

    @property
    def late_hosts(self) -> dict[str, float]:
        """The hosts whose aggregators often get no CPU time, each with its mean delay."""
        return {} if self.shares is None else self.shares.late_hosts()

    def close(self) -> None:
        super().close()
        self.neighbours.close()

    def wait_started(self) -> Started:
        """Waits until all workers have come; at once where the job is in progress already."""
        # An elastic job begins without the others.
        needed = self.config.workers[: 1 if self.config.elastic else None]

        def has_started() -> bool:
            never = self.started is None and failed_tasks.who_will_never_join(needed)
            if never:
                raise WaitTimeoutError(
                    f"The job cannot start: {never} before it joined the job. Check that task's "
                    "log."
                )
            return self.started is not None

        with self.changed:
            try:
                self.wait(has_started, "all workers to join")
            except WaitTimeoutError as error:
                # A restarted worker 0 starts an aggregator of its own, as for a new job.
                if self.config.worker or failed_tasks.who_will_never_join(needed):
                    raise
                raise WaitTimeoutError(f"{error} {MAY_HAVE_FINISHED}") from None
            return self.started

    def spread(self) -> int:
        """Returns over how many shards gradients are spread; waits for all workers at first.

        Where the job can move from one machine to the next, each machine has one that all workers
        reach, and it has no part of the gradients while half of them find its link thin. `ps` tasks
        have one each, and nobody else.
        """
        if self._is_spread or not self.config.can_move:
            return len(self.shards)
        if self.config.has_ps:
            self._is_spread = True
            for standby in self.config.standbys[len(self.shards) : _MAX_WATCHED]:
                self._watch(standby.address)
            self._begin_shares(range(len(self.shards)), (), ())
            return len(self.shards)
        self.wait_started()
        is_reached, is_slow, voters = self._survey_links()
        added, idle, behind = [], [], [0] * bool(is_slow[0])
        hosts = [0, *(s for s in range(1, len(is_reached)) if is_reached[s])][:MAX_SHARDS]
        # All workers have just met, so none is tracing while its host answers the probes.
        self._link_speed = self._agree_on_speed(hosts)
        with self.changed:
            terms = self.job_state.message.terms
            for standby in hosts[1:]:
                shard = len(self.shards)
                added.append(self._add_shard(terms[shard] if shard < len(terms) else standby))
                if is_slow[standby]:
                    idle.append(shard)
                    behind.append(standby)
        self._join_added_shards(added)
        unreached = [s for s, ok in zip(self.config.standbys, is_reached, strict=False) if not ok]
        for machine in unreached[:_MAX_WATCHED]:
            self._watch(machine.address)
        self.unreached = tuple(one.address for one in unreached if voters & set(one.workers))
        self._begin_shares(hosts, idle, behind)
        self._is_spread = True
        return len(self.shards)

    def link_speed(self) -> LinkSpeed:
        """Returns the speed on which all workers have agreed; the first call waits for them."""
        self.spread()
        return self._link_speed

    def _begin_shares(self, hosts: Sequence[int], idle: Iterable[int], thin: Iterable[int]) -> None:
        for standby in hosts:
            # Its shard may have failed over before this worker joined, and may return there.
            if (address := self.config.standbys[standby].address) not in self._heartbeats:
                self._watch(address)
        self.shares.begin(hosts, idle, thin)

    def _survey_links(self) -> tuple[list[bool], list[bool], set[int]]:
        """Measures some links, and gathers the other workers' measurements.

        Returns:
            For each candidate standby, whether all workers that tried have reached it, and whether
            half of them found its link slow; and the workers that have taken part.
        """
        num_standbys = len(self.config.standbys)
        votes = np.zeros((3, probe_plan.num_candidates(num_standbys)))
        survey = _LINK_SURVEY.at(self.exchanges.finished, 0)
        if not self.collectives.has_result(survey):
            standbys = probe_plan.measured_by(self.config.worker, num_standbys)
            seconds = self.scout.measure(standbys)
            votes[:, standbys] = [
                np.ones(len(seconds)),
                np.isfinite(seconds),
                behind_thin_links(seconds),
            ]
        found = self.collectives.reduce(survey, [(Combination.SUM, votes)])
        tried, reached, slow = found.values[0]
        is_reached = (tried > 0) & (reached == tried)
        is_slow = (tried > 0) & (2 * slow >= tried)
        return is_reached.tolist(), is_slow.tolist(), set(found.workers)

    def _agree_on_speed(self, hosts: Sequence[int]) -> LinkSpeed:
        """Returns the speed of the slowest link between the hosts with these standbys."""
        timing = _LINK_TIMING.at(self.exchanges.finished, 0)
        own = 0.0 if self.collectives.has_result(timing) else self._time_own_link(hosts)
        found = self.collectives.reduce(timing, [(Combination.LARGEST, np.float64(own))])
        slowest = float(found.values[0])
        return LinkSpeed.rounded(slowest) if slowest else UNMEASURED

    def _time_own_link(self, hosts: Sequence[int]) -> float:
        """Returns the seconds per byte to a peer; 0 if this worker does not measure any."""
        config = self.config
        for source, target in probe_plan.timed_links(hosts):
            own, peer = config.standbys[source], config.standbys[target]
            if config.worker == min(own.workers, default=None):
                to_peer = self.scout.seconds_per_byte(peer.address)
                within_host = self.scout.seconds_per_byte(own.address)
                if to_peer is None or within_host is None:
                    return 0.0
                # Probes bypass an emulated limit.
                emulated = 8e-9 / config.limit_gbps if config.limit_gbps else 0.0
                threads = threads_per_stream(config.num_workers - 1)
                return max(link_speed.seconds_per_byte(to_peer, within_host, threads), emulated)
        return 0.0

    def resign(self) -> None:
        """Leaves the job, and any role as its chief, although this worker's aggregator stays."""
        if self.config.worker == 0:
            self.collectives.barrier(_RESIGNATION)
        self.goodbye(pb.FAILED, self.exchanges.finished, fault=pb.SCRIPT_ERROR)

    @property
    def has_resignation(self) -> bool:
        """Whether the job has refused worker 0, which has then resigned as the chief."""
        return self.job_state.pinned_result(_RESIGNATION.key) is not None

    def goodbye(self, reason: int, run: int, **fields: Any) -> None:
        """Tells the service that this worker does no more runs; see `pb.Goodbye`."""
        goodbye = pb.Goodbye(reason=reason, step=run, **fields)
        with self.changed:
            self.is_leaving = True
            self.say("goodbye", to_all=True, goodbye=goodbye)

    def leave_as_hung(self) -> None:
        """Leaves the job after an eviction, on a background thread. The process must then exit."""
        self.goodbye(pb.HUNG, self.exchanges.finished)
        # The script may wake up in the meantime.
        self.cancel(WaitTimeoutError(f"Worker {self.config.worker} was evicted, because it hung."))
        self.close()
        time.sleep(_HANDOVER_SECONDS)

    def final_members(self) -> set[int]:
        """Returns the workers that were members during the last round."""
        if not self.config.has_rounds:
            return set()
        with self.changed:
            last_step = self.exchanges.finished - 1
            left_late = {worker for worker, step in self.left_at.items() if step >= last_step}
            return left_late | self.job_state.members

    @property
    def absent_at_end(self) -> set[int]:
        """The workers that had not finished when the job ended; empty if it has not ended."""
        return set(range(self.config.num_workers)) - self._finished if self._all_gone else set()

    def dismiss(self) -> None:
        """Lets `ps` tasks end that have no part in the job, which is over."""
        busy, standbys = self.is_served_at, self.config.standbys
        idle = [one.address for one in standbys if one.is_ps and one.address not in busy]
        if idle and self.config.can_move:
            self.scout.look(idle, is_over=True)

    @property
    def services(self) -> set[int]:
        """The lives of the services that this worker was let in by last."""
        return {shard.welcome.aggregator for shard in self.shards if shard.welcome is not None}

    def wait_all_gone(
        self,
        timeout_seconds: float,
        on_wake: Callable[[], None],
        restarting: Callable[[], Collection[int]] = tuple,
    ) -> bool:
        """Waits until every worker has left the job; returns whether that has happened.

        Args:
            timeout_seconds: The longest wait, unless another worker is skipping input.
            on_wake: Is called several times per second.
            restarting: Returns the workers that will rejoin unless their scripts have finished.
        """
        began = time.monotonic()
        while time.monotonic() < max(began, self.waits.peer_skipped_at) + timeout_seconds:
            on_wake()
            awaited = set(restarting())
            with self.changed:
                self.awaits_restart = bool(awaited - self._finished)
                if (self._all_gone and not self.awaits_restart) or self._error is not None:
                    return self._all_gone
                self.changed.wait(0.2)
        return False

    def _on_state(self, shard: ShardLink, message: pb.JobState, *_: object) -> None:
        members_before = self.job_state.members
        super()._on_state(shard, message)
        for worker in members_before - self.job_state.members:
            self.left_at[worker] = self.exchanges.finished
        # When the job is over workers leave, and nobody inherits anything.
        if self.job_state.job_over is None and self.job_state.members:
            # Without `ps` tasks, worker 0 is to be expected as long as its service is there.
            has_moved = self.first.terms.term > 0 or self._has_replaced_aggregator
            has_ps = self.config.has_ps or self.task(0).startswith("ps ")
            inherits = self.started is not None if has_ps else has_moved or self.has_resignation
            # Who is proposed by a part of the job has not inherited anything yet.
            members = self.job_state.message.before or self.job_state.members
            before, self.chief = self.chief, min(members) if inherits else 0
            if self.chief != before:
                departures.record_chief(self.chief)
            if self.config.worker == self.chief != before and not self.is_leaving:
                self.on_notice(
                    f"worker {self.chief} is now the chief (previously worker {before}); it prints "
                    "logs, saves backups and writes files"
                )

    @property
    def _has_replaced_aggregator(self) -> bool:
        config = self.config
        return not config.can_move and bool(failed_tasks.how_it_failed(config.addresses[0]))

    def _on_all_gone(self, shard: ShardLink, message: pb.AllGone, *_: object) -> None:
        # Only the first shard knows everybody who may still come back.
        self._all_gone |= shard.is_first
        self._finished.update(message.finished)
