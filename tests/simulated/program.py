"""What a simulated worker runs: the real controller takes it through its rounds."""

import dataclasses
import types
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from tf_syncdist.data.batch_chooser import BatchChooser, Choice
from tf_syncdist.propagation.policies import FifoPropagation, cutter
from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.elastic.elastic_controller import ElasticController
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.evaluation.shard_exchange import SHARDS, ShardExchange

# Each slice begins with a number that tells whose gradients are in a sum, and how often.
_SLICE_ELEMENTS = 4
_BASE = 8.0
# Of a batch that workers share out.
_PIECES = 8

METRICS = Collective("metrics")


class _CountedShards:
    """The `ShardResults` of a validation that counts how often each worker's shard is merged."""

    combinations = (Combination.SUM,)

    def __init__(self, workers: int) -> None:
        self.total, self._shard = np.zeros(workers), np.zeros(workers)

    def compute(self, worker: int) -> None:
        self._shard[worker] += 1

    def end_shard(self) -> list[np.ndarray]:
        shard, self._shard = self._shard, np.zeros_like(self._shard)
        return [shard]

    def merge(self, shards: Sequence[list[np.ndarray]]) -> None:
        self.total += sum(counts for (counts,) in shards)


class Program:
    """A model of one variable, which every worker trains. It is store and site for the controller.

    Args:
        session: The connection to the job.
        say: Takes a line for the log.
        clock: Returns the time in seconds.
        period: How many runs there are for each exchange.
        has_common_input: Whether all workers read the same input.

    Attributes:
        weights: The variable.
        shares: Its fraction of the next batch, if the workers' parts differ.
        result: The exchange's result in the last run; `None` if it had none.
        was_given_state: Whether another worker's variables have taken the place of its own.
    """

    make_controller: Callable[..., RunController] = RunController
    unlike_replay, local_steps, synchronized, carried = "", None, False, None
    used = frozenset[int]()
    may_give_zeros = is_undivided = allows_passes = False
    exchanges = ((),)
    shares: Sequence[float] = ()
    # The model has no variable that a step writes before its update.
    variables_to_undo = types.SimpleNamespace(accumulations=(), snapshot=lambda: None)

    def __init__(
        self,
        session: Session,
        say: Callable[[str], None],
        clock: Callable[[], float],
        period: int = 1,
        has_common_input: bool = False,
    ) -> None:
        self._session = session
        self._workers = session.config.num_workers
        self._period = period
        self._size = _SLICE_ELEMENTS * self._workers
        self._mark = _BASE**session.config.worker
        self.outputs = None
        self.on_read: Callable[[], None] = lambda: None
        self.weights = np.zeros(self._size, "f4")
        self.result: np.ndarray | None = None
        self._is_common = self.was_given_state = False
        # The pass over the input, how many runs were in it, and how many batches of it are left.
        self._pass: int | None = None
        self._index = self._left = 0
        self._has_found_end = False
        nbytes = self.weights.itemsize * _SLICE_ELEMENTS
        cut = cutter(FifoPropagation(), nbytes, session.spread, self._workers)
        self.controller = self.make_controller(session, self, cut, self.before_step, say, clock)
        config = session.config
        self._input = BatchChooser(
            session, self.controller, True, has_common_input, not config.waits_for_all
        )

    def before_step(self) -> None:
        """Called by the controller at the start of every step."""

    def read_batch(self, length: Callable[[int], int], later: Callable[..., None]) -> None:
        """Reads a batch of input that ends where nobody knows; begins anew where it has for all.

        Args:
            length: Returns how many batches this worker has in a pass.
            later: Calls a function while this worker goes on. So the end is found when it is found.
        """
        controller, reader = self.controller, self._input
        while True:
            if self._pass is None:
                controller.input.begin_input(controller.run)
                self._pass, self._index, self._has_found_end = reader.begin_pass(), 0, False
                self._left = length(self._pass)
                self._session.ends.report_epoch(
                    pb.EpochBegun(fit=0, epoch=controller.run, step=controller.run)
                )
            choice = reader.choose(self._pass, self._index)
            self._index += 1
            if choice is Choice.REPEAT:
                return
            if choice is Choice.READ and self._left:
                self._left -= 1
                reader.take()
                if not self._left:
                    later(self._find_end, self._pass)
                return
            if choice is Choice.READ:
                self._find_end(self._pass)
                if reader.go_on_without():
                    return
            self._pass = None

    def _find_end(self, input_pass: int) -> None:
        if input_pass == self._pass and not self._has_found_end:
            self._has_found_end = True
            self._input.find_end()

    def do_run(self, compute: Callable[[], float]) -> None:
        """Does a run.

        Args:
            compute: Takes as long as computing a gradient does, and returns a number for it.
        """
        controller, self.result = self.controller, None
        has_exchange = (controller.run + 1) % self._period == 0
        mode = controller.begin(self, *self.shares)
        if mode is Mode.COMPUTE:
            gradient = np.full(self._size, compute(), "f4")
            gradient[::_SLICE_ELEMENTS] = self._mark
            if has_exchange:
                (self.result,) = controller.all_reduces.exchange([gradient])
        elif mode is Mode.REPLAY and has_exchange:
            (self.result,) = controller.all_reduces.stored(
                controller.all_reduces.plans.of([TensorSpec("float32", (self._size,))])
            )
        if self.result is not None:
            self.weights = self.weights + self.result
        controller.finish(self, [np.array(controller.run)] if mode is Mode.COMPUTE else None)

    def validate(self, compute: Callable[[], float]) -> tuple[int, ...] | None:
        """Shares out a validation, as `fit` does after an epoch; returns who had a part of it.

        What has come of it must be the parts of those that are said to be in it. `None` says that
        this worker computes all of it: nobody else is in it, or they have thought of other parts.
        """
        run, me = self.controller.run, self._session.config.worker
        members = self._session.collectives.barrier(METRICS.at(run))
        patience = 0.0 if self._session.config.waits_for_all else 5.0
        collective = dataclasses.replace(SHARDS.at(run), among=members, patience_seconds=patience)
        shards, checksum = _CountedShards(self._workers), None
        if me in members:
            compute()
            shards.compute(me)
            checksum = sum(2**member for member in members)
        exchange = ShardExchange(self._session, collective, lambda why: None)
        window = exchange.share(shards, checksum, "other members", is_last=True)
        self._session.check()
        if window.checksum != sum(2**member for member in members):
            return None
        there = {*window.shards}
        window.complete(members, shards, shards.compute)
        assert shards.total.tolist() == [w in members for w in range(self._workers)], (
            f"of {members}, {there} are in the validation after run {run}: {shards.total}"
        )
        return tuple(members) if there - {me} else None

    def finish(self) -> None:
        """Compares variables with the others, as `fit` does after an epoch."""
        controller = self.controller
        mine = zlib.crc32(self.weights.tobytes())
        terms = [(Combination.ONE, mine)]
        found = self._session.collectives.reduce(METRICS.at(controller.run, 1), terms)
        if found.values != [mine]:
            controller.state.resync(found.source, ["weights"])

    def contributors(self, wanted: int) -> list[str]:
        """Returns for each slice of the result whose gradients it has; empty for nonsense.

        Args:
            wanted: How many workers a round waits for. The result is the mean times that.
        """
        marks = self.result[::_SLICE_ELEMENTS]
        return [_contributors(float(mark), wanted, self._workers) for mark in marks]

    # `StateStore`.

    def unsynchronized(self, _: object) -> list[tuple]:
        return [] if self._is_common else self.specs()

    def read_new(self) -> list[np.ndarray]:
        return [self.weights]

    def assign_new(self, values: Sequence[np.ndarray | None]) -> None:
        if values[0] is not None:
            self.assign(values)

    def commit(self) -> None:
        self._is_common = True

    def reset(self) -> None:
        self._is_common = False

    def mark_outdated(self) -> None:
        """Every step uses the only variable, so a state transfer always covers it."""

    def has_outdated(self) -> bool:
        return False

    def specs(self) -> list[tuple]:
        return [("weights", "float32", self.weights.shape)]

    def record_step(self, _: object) -> None:
        """Records nothing, because every step uses the only variable."""

    def last_sections(self) -> list[int]:
        return [0] * len(self.specs())

    def read(self) -> list[np.ndarray]:
        self.on_read()
        return [self.weights]

    def assign(self, values: Sequence[np.ndarray]) -> None:
        self.weights = values[0].copy()
        self.was_given_state = True


class SharingProgram(Program):
    """Trains on batches whose pieces the workers share out; each piece adds 1 to its own weight."""

    controller: ElasticController

    def make_controller(self, *args: Any) -> ElasticController:
        return ElasticController(*args, pieces=_PIECES)

    def do_run(self, compute: Callable[[], float]) -> None:
        controller, self.result = self.controller, None
        mode = controller.begin(self)
        if mode is Mode.COMPUTE:
            goes_on = True
            while goes_on:
                gradient = np.zeros(self._size, "f4")
                for piece, _ in controller.take_share(_PIECES):
                    compute()
                    gradient[piece] += 1
                goes_on = controller.all_reduce_share([gradient])
            (self.result,) = controller.take_total()
        if self.result is not None:
            self.weights = self.weights + self.result
        controller.finish(self, [np.array(controller.run)] if mode is Mode.COMPUTE else None)

    def contributors(self, wanted: int) -> list[str]:
        """Returns of each piece whether it is in the result once."""
        return ["once" if total == 1 else "" for total in self.result[:_PIECES]]


def _contributors(mean: float, wanted: int, workers: int) -> str:
    for count in range(1, workers + 1):
        total = round(mean * count / wanted)
        digits = [total // int(_BASE) ** w % int(_BASE) for w in range(workers)]
        is_exact = abs(mean * count / wanted - total) < 1e-5 * total
        if is_exact and sum(digits) == count and set(digits) <= {0, 1}:
            return "".join(str(w) for w in range(workers) if digits[w])
    return ""
