"""Simulated jobs that have ended badly once, each with what was wrong."""

import pytest

from .drawn import drawn
from .faults import KINDS, STRANGE_KINDS
from .job import Job, Settings

_ALL = tuple(KINDS)
_STRANGE = (*KINDS, *STRANGE_KINDS)[:18]
_SUDDEN = (
    *("cut_link", "cut_host", "split", "suspend_host", "suspend_service", "suspend_worker"),
    *("lose_host", "kill_service", "kill_worker", "break_connections"),
)
_EARLY = ("kill_worker", "kill_worker", "kill_service", "cut_host")
_REPLACED = (
    *["replace_host"] * 4,
    *("thin_link", "slow_down", "cut_host", "split", "kill_worker", "start_twice", "cut_one_way"),
    *("suspend_service", "break_connections", "kill_service"),
)
_TWO = Settings(("cut_host", "suspend_service"), 4, 4.0, 2, b=1, compute_seconds=0.4, harsh=True)
_NEWCOMERS = Settings((*_ALL, "leave"), 3, 1.5, 3, first=2, compute_seconds=0.4, newcomers=2)


@pytest.mark.parametrize(
    ("seed", "settings"),
    [
        # A state came to a worker sooner than a shard knew that its giver was so far.
        (4, Settings(("kill_worker",))),
        # The first shard had moved, and sent workers back to where another one had been before.
        (400154, Settings(_ALL)),
        # A worker that came back from another place of a shard drove all others away from theirs.
        (500025, Settings(_ALL)),
        # A service had refused to go on, and was taken for lost with the worker on its machine.
        (
            154599115,
            Settings(("cut_link", "break_connections"), 4, 0.5, 3, 1, unknown_length=True),
        ),
        # Nothing was sent of a run's second exchange, where a shard had no part of the gradients.
        (191883317, Settings(("kill_worker",), 2, 2.0, first=2)),
        # A first shard that had just moved sent a worker to where the second one had been before,
        # and another worker stayed where it had gone with it.
        (78391613, Settings(("split",), 4, 1.2, 3, 1, ps=2)),
        # Newcomers met at a service that was started again, and it began a job of their own.
        (510407305, Settings((*_ALL, "leave"), 2, 2.0, first=2)),
        # A worker that was cut off had ended a run with fewer exchanges than the others.
        (7100031, Settings((*_ALL, "leave"), 3, 2.0, first=2)),
        # Workers could not tell a shard again of all runs since the last exchange.
        (30000068, Settings(_ALL, period=20)),
        # A shard heard late that a run was over for which a worker had no input.
        (30002037, Settings(_ALL, 2, 0.8, unknown_length=True, period=20)),
        # A worker that nobody had waited for began a pass over its input later than the others, and
        # named it otherwise.
        (
            40000607,
            Settings(*(_ALL, 4, 1.5, 3), unknown_length=True, compute_seconds=0.4, period=20),
        ),
        # What a worker had said before it first came to a shard was not said there.
        (
            40010099,
            Settings(*(_ALL, 4, 1.5, 3), unknown_length=True, compute_seconds=0.4, period=20),
        ),
        # A newcomer had asked for a state while a service was still collecting what others know.
        (20000203, Settings(_ALL, 4, 1.5, 5, first=2, compute_seconds=0.4)),
        # Two services added up the same shard.
        (20000022, Settings(_ALL, 4, 1.5, 3, first=2, compute_seconds=0.4)),
        # A worker had results that nobody could compute anew, and was told to forget them.
        (20001095, Settings(_ALL, 4, 1.5).mixed(20001095)),
        (20001212, Settings(_ALL, 4, 1.5).mixed(20001212)),
        # A shard had made a result anew between two exchanges, and a worker waited for the old one.
        (70000596, Settings(_ALL, 4, 1.5).mixed(70000596)),
        # The others left a worker behind that had come back from a pause, but not yet to them.
        (60000965, Settings(_ALL, 4, 1.5).mixed(60000965)),
        # A lost worker alone had done a run. The others had its results, but no input for it.
        (
            40010147,
            Settings(*(_ALL, 4, 1.5, 3), unknown_length=True, compute_seconds=0.4, period=20),
        ),
        # Workers had a shard at two places, and the first shard did not look again who was where.
        (82000119, Settings(_SUDDEN, 4, 0.8).mixed(82000119)),
        # A new process had a state before a shard, which had moved, knew how far the others were.
        (82000728, Settings(_SUDDEN, 4, 0.8).mixed(82000728)),
        # Runs without an exchange were taken for news, for which all were to begin anew.
        (90000766, Settings(_ALL, 4, 1.5).mixed(90000766)),
        # A new process of one worker had no vote on being a member in place of a lost one.
        (90000567, Settings(_ALL, 4, 1.5).mixed(90000567)),
        # A shard had moved to one of two members, and closed a slice anew that the other one had.
        (91001028, Settings(_ALL, 4, 1.5).mixed(91001028)),
        (91000199, Settings(_ALL, 4, 1.5).mixed(91000199)),
        # Results that a service had been given were taken for new ones, and all gave up theirs.
        (91000315, Settings(_ALL, 4, 1.5, 3, first=2, compute_seconds=0.4)),
        # A job that had moved gave a shard no part of a run that a worker had begun by then.
        (93000895, Settings(_ALL, 4, 1.5).mixed(93000895)),
        # A shard waited for a member that had found it at its former place.
        (94001363, Settings(_ALL, 4, 1.5).mixed(94001363)),
        # Two of three had a state, but no input, and the third one waited for most to be there.
        (97001150, Settings(_ALL, 4, 1.5).mixed(97001150)),
        # Who was cut off had done the last run of a pass alone, and began the next one elsewhere.
        (99100902, Settings(_ALL, 4, 1.5).mixed(99100902)),
        # A new process gave the pass that the others were in another name.
        (102000291, Settings(_ALL, 4, 1.5).mixed(102000291)),
        # A worker had gone back to the service before, and counted for the next one all the same.
        (110000393, Settings(_ALL, 4, 1.5).mixed(110000393)),
        # New processes began another job while the others were on their way to the next service.
        (200056701, Settings(_ALL, 2, 0.8).mixed(200056701)),
        # One of them came to a part that was cut off, and stayed where that had been.
        (400002980, Settings(_ALL, 2, 0.8).mixed(400002980)),
        # Two newcomers were told to be the same worker: by a service that the job had left, ...
        (6322, _NEWCOMERS),
        # ... by the next one of the job, by one where a worker had come that looked for it, ...
        (7021, _NEWCOMERS),
        (9973, _NEWCOMERS),
        # ... while that worker's connection was broken, ...
        (7183, _NEWCOMERS),
        # ... and when it was no member for a moment, because of that.
        (600048192, Settings(_ALL, 2, 0.8).mixed(600048192)),
        # The simulated network changed the order of messages to a service that was suspended twice.
        (840012923, Settings(_ALL, 2, 0.8).mixed(840012923)),
        # A script that was started twice came first to a service that was started again.
        (540056294, Settings(_STRANGE, 4, 1.5).harsher(540056294)),
        # A service stood still before it had let workers in, and they waited for it.
        (42, Settings(("replace_host",), 3, 3.0, 3, unknown_length=True, compute_seconds=0.4)),
        # Heartbeats went to a machine's successor, and one of two streams stayed where it was.
        (24004947, Settings((*_STRANGE, "thin_link"), 4, 1.5).harsher(827756)),
        # Of two members, the lower one closed a slice alone where the other had left that shard.
        (24008316, Settings(("cut_in_turn",), 2, 3.0, 3, compute_seconds=0.4)),
        # A worker alone had done a round, and gave its state to a new process. Then the others did
        # that round anew at a shard that had moved, and only the giver was told so.
        (24008573, Settings((*_STRANGE, "thin_link"), 4, 1.5).harsher(827881)),
        # Two workers had each ended an epoch alone, and thought of other parts of its validation.
        (24008517, _TWO),
        # Who came back was given a state while it was still at a place that a shard had left.
        (26000284, Settings(("cut_in_turn",), 2, 3.0, 3, compute_seconds=0.4)),
        # A process of the last job had begun a recovery, which stayed when a new one replaced it.
        (27008120, Settings((*_STRANGE, "thin_link"), 4, 1.5).harsher(844003)),
        # A worker that was still where a shard had been gave its state to one at the new place.
        (412, Settings(("cut_in_turn",), 2, 3.0, 3, compute_seconds=0.4)),
        # A script that was started twice kept the last member of a job from its next service.
        (29001560, Settings((*_STRANGE, "thin_link"), 4, 1.5).harsher(906298)),
        # Workers had given values to a shard before one told it of the job, and were taken for new.
        (29003673, Settings(_EARLY, 5, 1.0, ps=2, compute_seconds=0.4, harsh=True, latest=7.0)),
        # A shard without a part was given no run to keep, so that all workers asked for a state.
        (30002175, Settings(("cut_all_shards",), 2, 2.5, 3, b=2, compute_seconds=0.3)),
        # A worker waited for a result that only another one had, of where a shard was before.
        (31007159, Settings((*_STRANGE, "thin_link"), 4, 1.5).harsher(968973)),
        # Who had taken over a state named the giver's service as its own, which did not know it.
        (32003295, Settings(("cut_all_shards",), 2, 2.5, 3, b=1, compute_seconds=0.3)),
        # A worker was replaced while it was to give its state, and nobody else was asked.
        (701059, Settings(_REPLACED, 3, 1.5).harsher(701059)),
        # Connections broke while a stream waited for that to the first shard.
        (702054, Settings(_REPLACED, 3, 1.5).harsher(702054)),
        # One shard had heard a lost worker end an elastic run, which the others had to go on with.
        *((seed, Settings(("lose_who_is_ahead",), 1, 14.0, 3, first=2)) for seed in (0, 2, 37)),
        # A script was started twice before the job began, and tried on until a machine was gone.
        (713512, Settings(_REPLACED, 3, 1.5).harsher(713512)),
    ],
)
def test_jobs_end_well(seed: int, settings: Settings) -> None:
    assert not Job(seed, settings).run().wrong


@pytest.mark.parametrize(
    "seed",
    [
        # Workers went on with different results of a shard that had been at two places.
        *(31007546, 31006463, 32003967, 34002751, 64003130, 64003743, 64005887),
        # Who alone had the lineage of a result was gone, or followed by another process.
        *(96000699, 96003483, 99201627),
        # A script that was started twice began a job with the next machine of worker 0.
        *(30004375, 31004087),
        # A new process stood still after it was refused, and did not try again.
        34002072,
        # A service that was started again gave a newcomer the seat of a member.
        99205720,
        # All workers were there, and waited for the vote of a process that had been replaced.
        99210936,
        # A pass was to end after a run for which nobody had input.
        96004567,
        # A process that was no member any more woke up, and drove the next one away.
        96005464,
        # A machine's successor knew a worker by one shard, so another stream stayed where it was.
        102404919,
        # Only one worker had heard that the job has begun, and the others waited elsewhere.
        102428152,
        # A worker that was done did not come back to a service that began anew for the last one.
        102428442,
        # Two workers were to take the state of a third one, which was cut off just then.
        35209724,
        # The next process of a worker did not find the service that had no majority without it.
        38402743,
        # A worker waited for its first welcome from a machine that had been replaced.
        38409464,
        # A service went on in a later term than workers had confirmed, and the next in an earlier.
        40007612,
        # Workers wanted one more exchange in a run that another had ended, which was sent away.
        41007349,
        # The only worker with input was lost when only some shards had closed its round.
        42004056,
        # A worker was a member again before it had caught up, and went on alone from where it was.
        43009527,
        # A tie between two result histories discarded the one that was in a checkpoint.
        41003335,
        # A worker that two recoveries had left behind waited 30 s for its second state transfer.
        41001308,
    ],
)
def test_drawn_jobs_end_well(seed: int) -> None:
    result = Job(seed, drawn(seed)).run()
    assert not result.wrong and result.waited <= 30
