"""Compares what workers read from drawn pipelines with what one process reads.

    python -m tests.multi_worker.input_oracle --first=0 --count=2000

The cases are drawn in `programs/input_grammar.py`.
"""

import argparse
import collections
import sys
import tempfile
from pathlib import Path

from .harness import run_job

ID, LABEL, NOISE, FIRST_VIEW, SECOND_VIEW, OF_BATCH = range(6)
SETUPS = {
    "two_workers": {"workers": 2},
    "three_workers": {"workers": 3},
    "global_seed": {"workers": 2, "has_global_seed": True},
    "elastic": {"workers": 2, "options": {"elastic": True}},
}
# With fewer examples, two random orders or samples could be equal by chance.
_MIN_EXAMPLES = 20
_CASES_PER_JOB = 50


def faults_in(directory, first, count, workers, **arguments):
    """Runs some cases in one process and in a job; returns a line for each difference."""
    arguments |= {"first": first, "count": count}
    jobs = []
    for size in (0, workers):
        folder = directory / f"workers-{size}"
        folder.mkdir()
        seconds = 240.0 + 20 * count
        jobs.append(
            run_job("input_property.py", folder, workers=size, arguments=arguments, seconds=seconds)
        )
    alone, job = jobs
    return [
        f"seed {seed}, {reference['history']}, {' '.join(reference['facts']['steps'])}: {fault}"
        for seed, reference in alone.results[0].items()
        for fault in dict.fromkeys(_compare(reference, job.each(seed)))
    ]


def _batches(results, workers):
    """Returns the global batches of each epoch, as lists of rows."""
    epochs = []
    for pieces in zip(*(result["epochs"] for result in results), strict=True):
        steps = sorted({step for piece in pieces for step in piece}, key=int)
        batches = [[row for piece in pieces for row in piece.get(step, [])] for step in steps]
        # In a batch with fewer rows than workers, a worker may hold a copy that does not count.
        epochs.append([_unique(batch) if len(batch) <= workers else batch for batch in batches])
    return epochs


def _unique(batch):
    return list({row[ID]: row for row in batch}.values())


def _column(epoch, field):
    return [row[field] for batch in epoch for row in batch]


def _compare(reference, results):
    errors = [result["error"] for result in (reference, *results) if result["error"]]
    if errors:
        yield f"raises {errors[0]}"
        return
    facts, history = reference["facts"], reference["history"]
    expected, found = _batches([reference], len(results)), _batches(results, len(results))
    yield from (line for result in results for line in result["warnings"])
    if len(found) != len(expected):
        yield f"{len(found)} epochs instead of {len(expected)}"
        return
    # Training has generators of its own while it runs, and fills a cache in its first order.
    is_comparable = history != "chief_reads_in_callback" and not facts["has_unfilled_cache"]
    is_comparable |= facts["has_fixed_order"] and not facts["has_cache"]
    validated = {number for result in results for number in result["validated"]}
    for one, other in zip(expected, found, strict=True):
        yield from _compare_epoch(facts, one, other, is_comparable)
        if not validated.isdisjoint(_column(other, ID)):
            yield "validation examples are trained on"
    if len(validated) != len(reference["validated"]):
        yield f"{len(validated)} validation examples instead of {len(reference['validated'])}"
    yield from _compare_variation(facts, expected, found)


def _compare_epoch(facts, expected, found, is_comparable):
    ids = _column(found, ID)
    if facts["has_reproducible_order"] and is_comparable:
        if _contents(found) != _contents(expected):
            yield "the batches differ"
    elif facts["has_reproducible_examples"] and (is_comparable or _uses_all(facts)):
        if differing := set(ids) ^ set(_column(expected, ID)):
            yield f"the examples differ in {sorted(differing)}"
    if max(collections.Counter(ids).values(), default=0) > facts["copies"]:
        yield "an example is used twice"
    if ids != _column(found, LABEL):
        yield "labels do not match their inputs"
    if _column(found, FIRST_VIEW) != _column(found, SECOND_VIEW) and not facts["may_lose_pairing"]:
        yield "augmentations that share a seed do not match"
    # Two equal float32 draws in an epoch happen by chance.
    # Racing threads can give one number to different examples on two workers; see docs/input.md.
    if _repeats(found) > 2 and not (_repeats(expected) or facts["has_racing_draws"]):
        yield "examples get the same random numbers"


def _uses_all(facts):
    selecting = ("take_or_skip", "split", "drop_rows", "filter[at_random]")
    return not any(step.startswith(selecting) or "True)" in step for step in facts["steps"])


def _contents(epoch):
    return [sorted((row[ID], round(row[OF_BATCH], 3)) for row in batch) for batch in epoch]


def _repeats(epoch):
    noise = [value for value in _column(epoch, NOISE) if value]
    return len(noise) - len(set(noise))


def _compare_variation(facts, expected, found):
    """What varies between the last two epochs in one process must vary in the job."""
    if min(len(_column(epoch, ID)) for epoch in (*expected, *found)) < _MIN_EXAMPLES:
        return
    # Four files or a few batches have too few orders to tell.
    before_batch = facts["steps"][: [s.startswith("batch") for s in facts["steps"]].index(True)]
    shuffles_examples = any(s.startswith("shuffle") and "[True]" in s for s in before_batch)
    shuffles_examples |= any("at_random" in s or "[interleave]" in s for s in before_batch)
    if shuffles_examples and not facts["has_cache"]:
        if _varies_in_batches(expected) and not _varies_in_batches(found):
            yield "the order is the same in each epoch"
    if set(_column(expected[-1], NOISE)).isdisjoint(_column(expected[-2], NOISE)):
        if len(set(_column(found[-1], NOISE)) & set(_column(found[-2], NOISE))) > 2:
            yield "the augmentation is the same in each epoch"
    if facts["has_fixed_order"] and _varies_in_batches(found):
        yield "a fixed order varies"


def _varies_in_batches(epochs):
    last, before = ([sorted(row[ID] for row in batch) for batch in e] for e in epochs[-2:])
    return last != before


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=200, help="the number of cases")
    parser.add_argument("--setup", choices=list(SETUPS), help="by default, each one in turn")
    given = parser.parse_args()
    end, total = given.first + given.count, 0
    for turn, first in enumerate(range(given.first, end, _CASES_PER_JOB)):
        name, count = given.setup or list(SETUPS)[turn % len(SETUPS)], end - first
        with tempfile.TemporaryDirectory() as folder:
            faults = faults_in(Path(folder), first, min(count, _CASES_PER_JOB), **SETUPS[name])
        print(f"{name} from seed {first}: {len(faults)} faults", *faults, sep="\n  ", flush=True)
        total += len(faults)
    sys.exit(1 if total else 0)


if __name__ == "__main__":
    main()
