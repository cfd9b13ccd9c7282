"""The log line for a change of automatic shares."""

from collections.abc import Sequence

from tf_syncdist.balancing.proportions import Shares, holders, in_whole_units


def describe_change(
    before: Shares, now: Shares, num_workers: int, place: tuple[int, int], batch_size: int | None
) -> str:
    """Describes a change. `place` is the epoch, and the number of its steps that are done."""
    (epoch, step), shares = place, now or (1,) * num_workers
    cause = _cause(holders(before, num_workers), holders(now, num_workers))
    parts = _listed(in_whole_units(shares, batch_size or 100))
    unit = f"of the {batch_size} examples in a batch" if batch_size else "% of each batch"
    return (
        f"using worker_shares={list(shares)} from step {step + 1} of epoch {epoch + 1}, {cause}. "
        f"The workers now compute {parts} {unit}; a larger part needs more memory"
    )


def _cause(before: Sequence[int], now: Sequence[int]) -> str:
    """Describes a change of the workers that have a share."""
    causes = []
    if left := [worker for worker in before if worker not in now]:
        causes.append(f"without {named(left)}")
    if returned := [worker for worker in now if worker not in before]:
        causes.append(f"with {named(returned)} again")
    return " and ".join(causes) or "by the workers' speeds"


def named(workers: Sequence[int]) -> str:
    return f"{'workers' if len(workers) > 1 else 'worker'} {_listed(workers)}"


def _listed(numbers: Sequence[int]) -> str:
    *others, last = map(str, numbers)
    return f"{', '.join(others)} and {last}" if others else last
