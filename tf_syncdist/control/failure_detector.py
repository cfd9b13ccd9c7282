"""Tracks the heartbeats of a shard's workers, and marks them unresponsive or expired."""

import collections
import math
import statistics
from collections.abc import Iterable

from tf_syncdist.control.roster import Roster
from tf_syncdist.control.shard_config import ShardConfig, min_detection_seconds

# How long a disconnected worker keeps its position and its stored results.
AWAY_SECONDS = 30.0
# How long workers that are done stay for a disconnected one, which may need their results or state.
RETURN_SECONDS = 10.0

# Where rounds are fast, the timeout is this many rounds, but never shorter than the minimum.
_TIMEOUT_ROUNDS = 300.0
_MIN_TIMEOUT_SECONDS = 1.0
_ROUND_TIME_SAMPLES = 10

# A longer gap between two checks means that the aggregator itself was not running.
_STALL_SECONDS = 0.5

# A worker that peers report unreachable is declared lost after this long without a heartbeat.
_SUSPECT_SECONDS = 0.6


class FailureDetector:
    """Updates the roster from the times at which workers were last heard from.

    Attributes:
        last_heard: When each worker's last message or heartbeat arrived. The driver sets it for
            every message, and needs no lock to do so.
    """

    def __init__(self, config: ShardConfig, roster: Roster) -> None:
        self._config, self._roster = config, roster
        self.last_heard: dict[int, float] = {}
        # The timeout from which each worker's current heartbeat interval was derived.
        self._announced_timeouts: dict[int, float] = {}
        self._disconnected_at: dict[int, float] = {}
        self._checked_at, self._stalled_seconds = math.inf, 0.0
        self._rounds, self._rounds_seen_at = 0, 0.0
        self._round_times: collections.deque[float] = collections.deque(maxlen=_ROUND_TIME_SAMPLES)

    def timeout_seconds(self) -> float:
        """Returns after how long without a heartbeat a worker is unresponsive."""
        configured, samples = self._config.detection_seconds, self._round_times
        round_seconds = statistics.median(samples) if len(samples) > 2 else math.inf
        shortest = _MIN_TIMEOUT_SECONDS * self._config.timer_scale
        timeout = min(configured, max(_TIMEOUT_ROUNDS * round_seconds, shortest))
        return max(timeout, min_detection_seconds(self._config.num_workers))

    def running_time(self, now: float) -> float:
        """Returns a clock that stands still while this aggregator is stalled.

        No worker can connect during a stall, so it must not count against them.
        """
        self._discount_stall(now)
        return now - self._stalled_seconds

    def on_connect(self, worker: int, now: float) -> None:
        self.last_heard[worker], self._announced_timeouts[worker] = now, 0.0
        self._roster.connect(worker)

    def on_disconnect(self, worker: int, now: float) -> None:
        """Marks a worker as disconnected, even if it was only connected to a previous service."""
        self._disconnected_at[worker] = now
        self._roster.lose(worker)

    def on_heartbeat(self, worker: int, now: float) -> float:
        """Records a heartbeat; returns in how many seconds the next one is due."""
        timeout = self.timeout_seconds()
        # If the timeout shrinks, the worker only learns of that with its next heartbeat.
        self.last_heard[worker], self._announced_timeouts[worker] = now, timeout
        return timeout / 4

    def confirm_lost(self, suspects: Iterable[int], now: float) -> list[int]:
        """Returns those workers, reported unreachable by a peer, that miss heartbeats here too."""
        self._discount_stall(now)
        connected = self._roster.connected.intersection(suspects)
        seconds = _SUSPECT_SECONDS * self._config.timer_scale
        return [worker for worker in connected if now - self.last_heard[worker] > seconds]

    def on_tick(self, now: float, rounds: int) -> list[int]:
        """Marks unresponsive workers; returns those that have been disconnected for too long.

        Args:
            now: The driver must call this about every 0.2 s.
            rounds: The number of completed rounds.
        """
        roster = self._roster
        self._discount_stall(now)
        self._sample_round_time(now, rounds)
        timeout = self.timeout_seconds()
        unresponsive = {
            worker
            for worker in roster.connected
            if now - self.last_heard[worker] > max(timeout, self._announced_timeouts[worker])
        }
        if unresponsive != roster.connected - roster.responsive:
            roster.silence(unresponsive)
        expired = sorted(
            w for w in roster.disconnected if now - self._disconnected_at[w] > AWAY_SECONDS
        )
        for worker in expired:
            roster.leave(worker)
        return expired

    def recently_disconnected(self, now: float) -> set[int]:
        return {
            w for w in self._roster.disconnected if now - self._disconnected_at[w] <= RETURN_SECONDS
        }

    def expects_return(self, now: float) -> bool:
        """Returns whether an unresponsive or disconnected worker may soon continue."""
        roster = self._roster
        unresponsive = roster.expected & (roster.connected - roster.responsive)
        was_heard = any(self.last_heard[w] >= now - AWAY_SECONDS for w in unresponsive)
        return was_heard or bool(self.recently_disconnected(now))

    def _sample_round_time(self, now: float, rounds: int) -> None:
        if rounds > self._rounds:
            if self._rounds:
                self._round_times.append((now - self._rounds_seen_at) / (rounds - self._rounds))
            self._rounds, self._rounds_seen_at = rounds, now

    def _discount_stall(self, now: float) -> None:
        """Excludes time in which this aggregator was stalled from the heartbeat timeouts."""
        gap, self._checked_at = now - self._checked_at, now
        if gap > _STALL_SECONDS:
            self._stalled_seconds += gap
            for worker in self._roster.responsive:
                self.last_heard[worker] = min(self.last_heard[worker] + gap, now)
