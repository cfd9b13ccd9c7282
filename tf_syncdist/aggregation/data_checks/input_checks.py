"""Applies the rules of this package to the workers' reports, and sends warnings and errors."""

from collections.abc import Callable, Hashable

from tf_syncdist.aggregation.data_checks import (
    differences,
    example_sets,
    late_workers,
    skewed_parts,
)
from tf_syncdist.aggregation.data_checks.repeated_batches import RepeatedBatches
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.messages import INPUT_BRANCHES

# How many reports are kept for workers that are behind.
_MAX_BATCHES, _MAX_MEANS = 256, 4
# How many inputs the job state describes, and the coordinator compares at a time.
_MAX_RECORDS = 8
# A worker is refused for this many different batches, because a stale report may cause one.
_MISMATCHES = 2


class _FirstReports[Report]:
    """The first report about each of the latest places, and the worker that sent it."""

    def __init__(self, capacity: int) -> None:
        self.by_place: dict[Hashable, tuple[int, Report]] = {}
        self._capacity = capacity

    def add(self, place: Hashable, worker: int, report: Report) -> tuple[int, Report]:
        first = self.by_place.setdefault(place, (worker, report))
        if len(self.by_place) > self._capacity:
            del self.by_place[next(iter(self.by_place))]
        return first


class InputChecks(JobPart):
    """Compares each report with the first one about the same place, and names each cause once."""

    def __init__(self, shard: Shard, tell: Callable[[str], None]) -> None:
        super().__init__(shard)
        shard.route(
            first_batch=self._on_batch,
            input_outline=self._on_outline,
            layer_means=self._on_means,
            pass_summary=self._on_pass,
        )
        self._tell, self._traits = tell, shard.traits
        self._outlines = _FirstReports[pb.InputOutline](_MAX_RECORDS)
        self._passes = _FirstReports[list[tuple[int, pb.PassSummary]]](_MAX_RECORDS)
        self._batches = _FirstReports[pb.FirstBatch](_MAX_BATCHES)
        # For each place, the first worker's batch with each tensor.
        self._own_batches = _FirstReports[dict[Hashable, tuple[int, pb.FirstBatch]]](_MAX_BATCHES)
        self._means = _FirstReports[pb.LayerMeans](_MAX_MEANS)
        self._repeated = _FirstReports[RepeatedBatches](_MAX_RECORDS)
        # The inputs whose error has been sent.
        self._failed: set[int] = set()
        # By worker, the places at which it has differed since it last agreed with another worker.
        self._mismatches: dict[int, set[Hashable]] = {}
        # By worker, the `joined_at` of its refused process, whose batches deserve no warning.
        self._refused: dict[int, int] = {}
        self._reported: set[str] = set()

    def _on_outline(self, worker: int, outline: pb.InputOutline, *_: object) -> None:
        if not outline.joined_at:
            other, first = self._outlines.add(outline.key, worker, outline)
            self._fail(outline.key, example_sets.outline_error((other, worker), first, outline))
        if outline.key % 2:
            return  # A restarted custom loop need not distribute the same datasets.
        record, refusal = late_workers.check_outline(self._record(outline.key), worker, outline)
        self._store(record)
        if outline.joined_at and outline.key in self._outlines.by_place:
            of_job = self._outlines.by_place[outline.key][1]
            refusal = refusal or late_workers.check_order(worker, outline, of_job)
        if refusal is not None:
            self._refuse(outline.key, refusal)

    def _on_pass(self, worker: int, summary: pb.PassSummary, *_: object) -> None:
        place = (summary.key, summary.input_pass, summary.WhichOneof("content"))
        earlier = self._passes.add(place, worker, [])[1]
        # Equality is transitive, but any two workers may be the ones that share their own data.
        for other, of_other in earlier if summary.is_own else earlier[:_MAX_RECORDS]:
            if other != worker:
                self._fail(summary.key, example_sets.pass_error((other, worker), of_other, summary))
        earlier[:] = [(w, one) for w, one in earlier if w != worker] + [(worker, summary)]

    def _on_own_batch(self, key: int, place: Hashable, worker: int, batch: pb.FirstBatch) -> None:
        by_tensor = self._own_batches.add(place, worker, {})[1]
        repeated = self._repeated.add(key, worker, RepeatedBatches())[1]
        repeated.count(worker)
        tensors = enumerate(tensor.hash for tensor in batch.tensors)
        candidates = dict(by_tensor.setdefault(tensor, (worker, batch)) for tensor in tensors)
        for other, of_other in candidates.items():
            finding = repeated.compare(worker, batch, other, of_other) if other != worker else None
            if finding is not None and finding.is_proven:
                self._fail(key, finding.text)
            elif finding is not None:
                self._warn(finding.text, worker, other, finding.text)

    def _on_batch(self, worker: int, batch: pb.FirstBatch, *_: object) -> None:
        place, key = (batch.input, batch.input_pass, batch.batch), batch.input // INPUT_BRANCHES
        if self._refused.get(worker) == batch.joined_at or key in self._failed:
            return
        if batch.is_own:
            self._on_own_batch(key, place, worker, batch)
            return
        known = (report for _, report in self._batches.by_place.values())
        is_later = any(
            one.input == batch.input and (one.input_pass, one.batch) < place[1:] for one in known
        )
        other, first = self._batches.add(place, worker, batch)
        if (other, first.joined_at) == (worker, batch.joined_at):
            return
        started_together = not (batch.joined_at or first.joined_at)
        if started_together and (error := differences.proven_error((other, worker), first, batch)):
            self._fail(key, error)
            return
        problem = differences.problem_of(first, batch, is_later)
        if batch.joined_at < first.joined_at:
            self._batches.by_place[place] = (worker, batch)
            worker, batch, other, first = other, first, worker, batch
        if not self._check_junior(key, place, worker, batch, first, bool(problem)) and problem:
            self._warn(problem, worker, other, problem)

    def _check_junior(
        self,
        key: int,
        place: Hashable,
        worker: int,
        batch: pb.FirstBatch,
        of_senior: pb.FirstBatch,
        has_problem: bool,
    ) -> bool:
        """Returns whether a batch counts toward refusing the worker that has joined later."""
        record = self._record(key)
        if record is None:
            return False
        record, cause = late_workers.check_batch(record, batch, of_senior, has_problem)
        self._store(record)
        if not cause:
            self._mismatches.pop(worker, None)
            return False
        places = self._mismatches.setdefault(worker, set())
        if len(places) < _MISMATCHES:
            places.add(place)
        # A batch without tensors describes the pipeline, and is sent only once.
        if len(places) == _MISMATCHES or not batch.tensors:
            return self._refuse(key, late_workers.Refusal(worker, batch.joined_at, cause))
        return True

    def _on_means(self, worker: int, means: pb.LayerMeans, *_: object) -> None:
        other, first = self._means.add(tuple(means.place), worker, means)
        layer = skewed_parts.skewed_layer(first, means, self._hello.num_workers)
        if layer is not None and skewed_parts.fails_job(self._traits):
            # The key of a `fit`'s input is twice its number.
            self._fail(2 * means.place[0], skewed_parts.error(layer, (other, worker), self._traits))
        elif layer is not None:
            self._warn("skewed parts", worker, other, skewed_parts.warning(layer, self._traits))

    def _warn(self, cause: str, worker: int, other: int, text: str) -> None:
        if cause not in self._reported:
            self._reported.add(cause)
            # A restarted worker may differ from its own earlier process.
            pair = f"workers {min(worker, other)} and {max(worker, other)}"
            self._tell(f"{pair if worker != other else f'two processes of worker {worker}'} {text}")

    def _fail(self, key: int, error: str | None) -> None:
        """Makes all workers raise `error`, unless it is `None` or the input has failed already."""
        if error is not None and key not in self._failed:
            self._failed.add(key)
            self._streams.tell_all(pb.ToWorker(input_error=pb.InputError(key=key, text=error)))

    def _refuse(self, key: int, refusal: late_workers.Refusal) -> bool:
        """Refuses a worker, unless the job would lose its last copy of the training state."""
        if not self._roster.has_state - {refusal.worker}:
            return False
        self._refused[refusal.worker] = refusal.joined_at
        error = pb.InputError(key=key, text=refusal.cause, refused=refusal.joined_at)
        self._streams.tell(refusal.worker, pb.ToWorker(input_error=error))
        return True

    def _record(self, key: int) -> pb.InputRecord | None:
        records = self._quorum.state.message.inputs
        return next((record for record in records if record.outline.key == key), None)

    def _store(self, record: pb.InputRecord) -> None:
        key = record.outline.key
        # Every worker gets each change of the job state, and needs only the sketch's totals.
        for name in ("smallest", "positions"):
            record.outline.examples.ClearField(name)
        records = {one.outline.key: one for one in self._quorum.state.message.inputs}
        if records.get(key) != record:
            self._quorum.write(inputs=[*(records | {key: record}).values()][-_MAX_RECORDS:])
