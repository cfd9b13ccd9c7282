"""Runs many simulated jobs: `python -m tests.simulated --first=0 --count=1000 --jobs=2`."""

import argparse
import collections
import concurrent.futures
import functools
import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from unittest import mock

from tf_syncdist.propagation.schedule_choice import ScheduleChooser

from . import repeats
from .drawn import drawn, hanging, with_cutoff
from .faults import KINDS, STRANGE_KINDS
from .job import Job, Result, Settings
from .layered import alternate

# The number of jobs per process that may be queued or running at the same time.
_MOST_AHEAD = 3
# The longest time that a worker may take no step while no fault is active.
_MOST_WAIT_SECONDS = 30.0


def run(settings: Settings | None, is_mixed: bool, seed: int) -> Result:
    """Runs one job; without settings, the one that the tests would draw."""
    if settings is None:
        settings = drawn(seed)
    elif is_mixed:
        settings = settings.harsher(seed) if settings.harsh else settings.mixed(seed)
    return Job(seed, settings).run()


def run_hanging(seed: int) -> Result:
    """Runs a job with hung workers, for which the others are expected to wait."""
    return Job(seed, hanging(seed)).run()._replace(waited=0.0)


def run_with_cutoff(seed: int) -> Result:
    """Runs a job with a cutoff, whose schedule keeps changing if it is layered."""
    with mock.patch.object(ScheduleChooser, "changes", alternate):
        return Job(seed, with_cutoff(seed)).run()


def run_all(
    pool: concurrent.futures.Executor,
    run_one: Callable[[int], Result],
    seeds: Iterable[int],
    most: int,
) -> Iterator[tuple[int, Result]]:
    """Runs a job for each seed in a pool of processes, and yields the results in order."""
    running: collections.deque[tuple[int, concurrent.futures.Future[Result]]] = collections.deque()
    for seed in seeds:
        running.append((seed, pool.submit(run_one, seed)))
        if len(running) == most:
            first, future = running.popleft()
            yield first, future.result()
    for first, future in running:
        yield first, future.result()


def main() -> int:
    """Runs the jobs that the command line asks for; returns how many were wrong, at most 1."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulated", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="how many seeds")
    parser.add_argument("--jobs", type=int, default=1, help="how many processes run them")
    parser.add_argument("--seconds", type=float, default=1e6, help="time limit for starting jobs")
    parser.add_argument("--log", action="store_true", help="print what happens in each job")
    parser.add_argument(
        "--faults", default=",".join(KINDS | STRANGE_KINDS), help="kinds of faults, with commas"
    )
    parser.add_argument("--num_faults", type=int, default=4, help="how many faults a job has")
    parser.add_argument("--pause", type=float, default=3.0, help="seconds between two faults")
    parser.add_argument("--workers", type=int, default=4)
    parser.add_argument("--b", type=int, default=0, help="number of backup workers")
    parser.add_argument("--ps", type=int, default=0, help="number of `ps` tasks")
    parser.add_argument("--unknown_length", action="store_true", help="input that ends somewhere")
    parser.add_argument("--first_workers", type=int, default=0, help="initial number of workers")
    parser.add_argument("--compute_seconds", type=float, default=0.15, help="for one gradient")
    parser.add_argument("--period", type=int, default=1, help="runs for each exchange")
    parser.add_argument("--newcomers", type=int, default=0, help="machines that no cluster names")
    parser.add_argument("--alike", action="store_true", help="workers begin with the same values")
    parser.add_argument("--harsh", action="store_true", help="faults at any time")
    parser.add_argument("--stop", action="store_true", help="end with the first wrong job")
    parser.add_argument("--mixed", action="store_true", help="draw all but the faults by the seed")
    parser.add_argument("--drawn", action="store_true", help="draw all, as test_jobs.py does")
    parser.add_argument("--hanging", action="store_true", help="draw jobs with hung workers")
    parser.add_argument("--cutoffs", action="store_true", help="draw jobs with cutoffs")
    parser.add_argument("--repeats", action="store_true", help="draw jobs that repeat rounds")
    args = parser.parse_args()
    settings = Settings(
        tuple(args.faults.split(",")),
        args.num_faults,
        args.pause,
        args.workers,
        args.b,
        args.ps,
        args.unknown_length,
        args.first_workers,
        args.compute_seconds,
        args.period,
        args.newcomers,
        args.alike,
        args.harsh,
    )
    run_one = functools.partial(run, None if args.drawn else settings, args.mixed)
    if args.hanging:
        run_one = run_hanging
    if args.cutoffs:
        run_one = run_with_cutoff
    if args.repeats:
        run_one = repeats.run
    seeds = range(args.first, args.first + args.count)
    began = time.monotonic()
    wrong: collections.Counter[str] = collections.Counter()
    simulated, waited, count = 0.0, 0.0, 0
    with concurrent.futures.ProcessPoolExecutor(args.jobs) as pool:
        in_time = itertools.takewhile(lambda _: time.monotonic() - began < args.seconds, seeds)
        for seed, result in run_all(pool, run_one, in_time, _MOST_AHEAD * args.jobs):
            simulated += result.seconds
            waited = max(waited, result.waited)
            count += 1
            if args.log:
                for when, who, text in result.log:
                    print(f"{when:9.4f} {who}: {text}")
            if result.wrong or result.waited > _MOST_WAIT_SECONDS:
                why = result.wrong or f"a worker waited {result.waited:.0f} s"
                wrong[why[:100]] += 1
                print(f"seed {seed}, {','.join(result.faults)}: {why}", flush=True)
                if args.stop:
                    pool.shutdown(cancel_futures=True)
                    break
    seconds = time.monotonic() - began
    print(
        f"{count} jobs, {wrong.total()} of them wrong, {simulated:.0f} simulated seconds in "
        f"{seconds:.0f} s; after the last fault, a worker waited {waited:.1f} s at most"
    )
    return min(1, wrong.total())
