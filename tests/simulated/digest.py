"""Prints a digest of each simulated job, to show that a refactoring changes no behaviour.

    python -m tests.simulated.digest --count=300 > before.txt

A digest covers every frame, heartbeat, probe and log line with its simulated time. Run the same
command after the change, and compare the two files.
"""

import argparse
import hashlib
import logging

from .drawn import at_home, drawn
from .job import Job, Settings


def trace_of(seed: int, settings: Settings) -> list[str]:
    """Runs a job; returns a line for everything that was sent or logged, and for its result."""
    job = Job(seed, settings)
    job.world.trace = trace = []
    result = job.run()
    return [*trace, result.wrong]


def digest_of(seed: int, settings: Settings) -> str:
    return hashlib.sha256("\n".join(trace_of(seed, settings)).encode()).hexdigest()[:16]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=300, help="how many seeds")
    parser.add_argument("--one_machine", action="store_true", help="jobs that cannot fail over")
    parser.add_argument("--trace", action="store_true", help="print the lines, not their digest")
    args = parser.parse_args()
    logging.getLogger("tf_syncdist").disabled = True
    for seed in range(args.first, args.first + args.count):
        settings = at_home(seed) if args.one_machine else drawn(seed)
        if args.trace:
            print(*trace_of(seed, settings), sep="\n")
        else:
            print(seed, digest_of(seed, settings), flush=True)


if __name__ == "__main__":
    main()
