"""The coordinator counts the examples left out by cause, and warns once if that matters."""

import numpy as np
import pytest

from tf_syncdist.aggregation.data_checks.biased_drops import BiasedDrops
from tf_syncdist.aggregation.data_checks.left_out_examples import LeftOutExamples
from tf_syncdist.aggregation.rounds.example_ledger import ExampleLedger
from tf_syncdist.aggregation.rounds.round_events import Outcome, Progress, SliceKey, SliceSpec
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.aggregation.workers.part import Shard
from tf_syncdist.cutoff import BackupWorkers, LearnedCutoff
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.observability.examples import ExampleCount, describe
from tf_syncdist.observability.reports import Report, WorkerReport
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.messages import PROTOCOL

LACKS, WITHHELD = (1.0, False), (1.0, True)


def report(step, size=96, all_reduces=1, outcome=pb.CONTRIBUTED, **known):
    given = pb.StepInput(batch_size=size, **known)
    return pb.StepFinished(step=step, all_reduces=all_reduces, outcome=outcome, input=given)


def counted(ledger):
    return [ExampleCount.of(count) for count in ledger.counts]


def test_each_cause_is_counted_with_the_size_of_its_batch():
    ledger = ExampleLedger(4, 4)
    ledger.add_round(1, report(0), {1: LACKS, 2: (0.5, False), 3: WITHHELD}, present={0, 2, 3})
    ledger.add_round(1, report(1, size=10), {1: LACKS}, present={0, 2, 3})
    ledger.add_omitted(2, report(1, size=10, is_skipped=True))
    (count,) = counted(ledger)
    assert count == ExampleCount(1, 106, late=12 + 2, absent=24 + 3, nonfinite=24)
    assert count.trained == 41 and ledger.counts[0].absent_workers == [1]


def test_a_worker_that_is_late_for_an_update_loses_all_its_scaled_microbatches():
    ledger = ExampleLedger(2, 2)
    for step in range(3):
        ledger.add_round(1, report(step, is_accumulating=True), {}, {0, 1})
    ledger.add_round(1, report(3, all_reduces=2), {1: LACKS}, {0, 1})
    assert counted(ledger) == [ExampleCount(1, 4 * 96, late=4 * 48)]


@pytest.mark.parametrize(("unused", "late"), [({}, 48), ({1: LACKS}, 96)])
def test_a_replayed_microbatch_counts_once(unused, late):
    ledger = ExampleLedger(2, 2)
    ledger.add_round(1, report(0, is_accumulating=True), {1: LACKS}, {0, 1})
    ledger.add_replayed(1, report(0, outcome=pb.REPLAYED, is_accumulating=True))
    ledger.add_round(1, report(1, all_reduces=2), unused, {0, 1})
    assert counted(ledger) == [ExampleCount(1, 2 * 96, late=late)]


@pytest.mark.parametrize(("hidden", "next_size"), [(96, 10), (10, 96)])
def test_a_failover_hides_a_step_of_another_size(hidden, next_size):
    before, after = ExampleLedger(2, 2), ExampleLedger(2, 2)
    before.add_round(1, report(0), {}, {0, 1})
    after.restore(before.counts)
    after.add_round(1, report(2, next_size, previous_batch_size=hidden), {}, {0, 1})
    assert counted(after) == [ExampleCount(1, 96 + 96 + 10)]


@pytest.mark.parametrize("steps_per_update", [1, 3])
def test_an_update_that_a_failover_hides_precedes_the_loss_of_the_chief(steps_per_update):
    before, after = ExampleLedger(2, 2), ExampleLedger(2, 2)
    for step in range(steps_per_update):
        is_update = step + 1 == steps_per_update
        before.add_round(1, report(step, all_reduces=int(is_update)), {}, {0, 1})
    after.restore(before.counts)
    after.add_round(1, report(3 * steps_per_update - 1), {0: LACKS}, present={1})
    total, absent = 3 * steps_per_update * 96, steps_per_update * 48
    assert counted(after) == [ExampleCount(1, total, absent=absent)]


def test_a_worker_without_a_share_is_not_missed():
    ledger = ExampleLedger(4, 4)
    ledger.shares = (3, 0, 4, 1)
    ledger.add_round(1, report(0), {1: LACKS, 3: LACKS}, present={0, 2, 3})
    assert counted(ledger) == [ExampleCount(1, 96, late=12)]
    assert not ledger.counts[0].absent_workers


def test_backup_workers_leave_out_their_extra_parts_of_a_single_pass():
    ledger = ExampleLedger(4, 3)
    ledger.add_round(1, report(0), {2: LACKS}, present=range(4))
    assert counted(ledger)[0][1:3] == pytest.approx((128, 32))


@pytest.mark.parametrize(("workers", "parts", "late"), [(4, 3, 1), (4, 3, 2), (2, 1, 1), (5, 2, 3)])
def test_an_epoch_that_reads_on_is_counted_by_its_distinct_examples(workers, parts, late):
    random, size, steps = np.random.default_rng(0), 12, 5000
    stream = np.concatenate([random.permutation(size * steps) for _ in range(workers)])
    by_worker = stream[: steps * workers * size // parts].reshape(steps, workers, -1)
    expected = 1 - len(np.unique(by_worker[:, late:])) / (size * steps)
    ledger, unused = ExampleLedger(workers, parts), dict.fromkeys(range(late), LACKS)
    ledger.add_round(1, report(0, size, reads_next_pass=True), unused, range(workers))
    assert counted(ledger)[0].fraction == pytest.approx(expected, abs=0.01)


@pytest.mark.parametrize(("seconds", "is_said"), [(0.11, False), (0.3, True)])
def test_backup_workers_mention_their_drops_only_if_a_worker_is_slow(seconds, is_said):
    shard, told = shard_of(4, BackupWorkers(1)), []
    check = LeftOutExamples(shard, told.append)
    for step in range(60):
        for worker, elapsed in ((0, 0.1), (2, seconds)):
            shard.rounds.worker_times.add(worker, pb.StepFinished(elapsed_seconds=elapsed))
        check.record(0, report(step), Progress(unused={2: LACKS}))
    counts = counted(shard.rounds.examples)
    assert counts[0].fraction == pytest.approx(0.25)
    assert bool(told) == bool(describe(counts)) == is_said


def test_an_elastic_job_leaves_nothing_out():
    ledger = ExampleLedger(4, 4, is_elastic=True)
    ledger.add_round(1, report(0), {2: LACKS, 3: LACKS}, present=())
    assert counted(ledger) == [ExampleCount(1, 96)] and ledger.absent == {2, 3}


def test_a_dropped_update_includes_the_steps_that_it_has_accumulated():
    ledger = ExampleLedger(2, 2)
    for step in range(4):
        is_last = int(step == 3)
        ledger.add_round(1, report(step, all_reduces=is_last), {1: LACKS} if is_last else {}, [1])
    assert counted(ledger) == [ExampleCount(1, 384, late=192)]


def test_accumulated_steps_count_with_their_own_sizes():
    ledger = ExampleLedger(2, 2)
    for step, size in enumerate([30, 10, 30, 30, 30, 10]):
        ledger.add_round(1, report(step, size, all_reduces=int(step % 3 == 2)), {1: LACKS}, [1])
    assert counted(ledger) == [ExampleCount(1, 140, late=70)]


@pytest.mark.parametrize(("is_elastic", "late"), [(False, 48), (True, 0)])
def test_an_overflow_leaves_out_the_rest_of_its_batch(is_elastic, late):
    ledger = ExampleLedger(2, 2, is_elastic)
    ledger.add_round(1, report(0, has_overflowed=True), {1: LACKS}, [1])
    ledger.add_omitted(0, report(0, has_overflowed=True, is_skipped=True))
    assert counted(ledger)[0][1:5] == (96, late, 0, 96 - late)


@pytest.mark.parametrize(
    ("skipped", "is_said", "is_warned"),
    [
        pytest.param({*range(15), 2000, 4000}, False, False, id="the scale settles"),
        pytest.param(range(0, 5000, 10), True, False, id="a tenth"),
        pytest.param(range(0, 5000, 3), True, True, id="a third"),
    ],
)
def test_only_frequent_overflows_are_mentioned(skipped, is_said, is_warned):
    shard, told = shard_of(2, BackupWorkers(0)), []
    check = LeftOutExamples(shard, told.append)
    for step in range(5000):
        check.record(0, report(step, has_overflowed=step in skipped), Progress(unused={}))
    (count,) = counted(shard.rounds.examples)
    assert count.nonfinite == 96 * len(skipped) and bool(describe([count])) == is_said
    assert ["mixed_bfloat16" in text for text in told] == [True] * is_warned


def test_old_fits_are_merged_without_losing_examples():
    ledger = ExampleLedger(2, 2)
    for fit in range(1, 41):
        ledger.add_round(fit, report(fit, size=10 * (fit != 2)), {1: LACKS} if fit == 5 else {}, ())
    assert len(ledger.counts) == 16 and ledger.counts[-1].fit == 40
    assert describe(counted(ledger)).startswith("left out 1.3 % of all examples (385 of 390")


def test_a_partly_used_step_counts_by_the_size_of_its_slices():
    rounds = Rounds(3, BackupWorkers(1))
    for number, elements, workers in [(0, 30, (0, 1)), (1, 10, (0, 2))]:
        for worker in workers:
            rounds.contribute(
                worker, SliceKey(0, 0, number), SliceSpec(2, "float32", elements, 0), 0
            )
    assert rounds.finish(0, 0, 1, Outcome.CONTRIBUTED).unused == {
        1: (0.25, False),
        2: (0.75, False),
    }
    assert rounds.finish(1, 0, 1, Outcome.LATE).unused is None


def test_only_notable_counts_get_a_line():
    def text(*counts):
        return str(Report(1, (WorkerReport(0, 1, 0, 0, 0, 0, 0.0),), examples=counts))

    assert "left out" not in text(ExampleCount(1, 1000), ExampleCount(2, 1000, late=5))
    assert "left out 0.002 % of all examples" in text(ExampleCount(1, 1e6, absent=24))
    assert text(ExampleCount(1, 100), ExampleCount(2, 100, late=30, absent=10)).endswith(
        "left out 20 % of all examples (160 of 200 trained, 30 late, 10 absent; 40 % in fit 2)"
    )
    assert "(7 of 15 trained, 8 late)" in text(ExampleCount(1, 15, late=7.5))
    assert "(0 of 15 trained, 8 late, 7 absent)" in text(ExampleCount(1, 15, 7.5, 7.5))


def shard_of(workers, policy):
    hello = pb.Hello(protocol=PROTOCOL, num_workers=workers, num_shards=1, standbys=1)
    hello.cutoff, hello.history_rounds, hello.min_workers = serialize(policy), 4, 1
    hello.detection_seconds = 3.0
    hello.traits.extend(["CUTOFF"] if isinstance(policy, LearnedCutoff) else [])
    return Shard(hello)


def warnings(workers, unused, policy, steps=200, **known):
    shard, told = shard_of(workers, policy), []
    check = LeftOutExamples(shard, told.append)
    for step in range(steps):
        shard.rounds.rounds += 1
        check.record(0, report(step, **known), Progress(unused=unused))
    return told


def test_more_than_a_fifth_gets_one_warning_with_the_option_that_keeps_them():
    (late,) = warnings(3, {2: LACKS}, LearnedCutoff())
    assert "left out 33.3 %" in late and 'use `worker_shares="auto"`.' in late
    (absent,) = warnings(4, {2: LACKS}, BackupWorkers(0))
    assert "1200 absent" in absent and "To keep them, remove `skip_lost_examples`" in absent
    assert "learning rate" in warnings(4, {2: WITHHELD}, BackupWorkers(0))[0]
    assert not warnings(6, {2: LACKS}, LearnedCutoff())


def test_examples_that_cannot_move_get_a_warning_although_they_are_few():
    (text,) = warnings(8, {2: LACKS}, LearnedCutoff(), why_fixed="each worker reads its own data")
    assert text.startswith("worker 2 is too late for most steps")


@pytest.mark.parametrize(
    ("rate", "size", "is_delayed", "expected"),
    [
        pytest.param(0.01, 4.0, True, "not a random sample", id="rare long examples"),
        pytest.param(0.08, 1.0, True, "as long sequences do", id="hidden by equal shapes"),
        pytest.param(0.007, 1.0, True, "", id="pauses"),
        pytest.param(0.3, 4.0, False, "", id="long examples that are not late"),
    ],
)
def test_lateness_that_follows_the_examples_is_found(rate, size, is_delayed, expected):
    random, bias, found = np.random.default_rng(0), BiasedDrops(), []
    for _ in range(1000):
        for worker in range(3):
            is_hit = random.random() < rate
            is_late = is_hit and is_delayed or random.random() < 0.01
            seconds = 0.06 * (4 if is_hit and is_delayed else 1)
            found.append(bias.add(worker, size if is_hit else 1.0, seconds, is_late))
        # A slow host is always late, whatever its examples are.
        found.append(bias.add(3, 1.0, 0.2, True) if not expected else "")
    first = next(filter(None, found), "")
    assert expected in first and bool(first) == bool(expected)
