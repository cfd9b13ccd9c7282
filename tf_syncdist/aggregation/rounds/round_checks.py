"""Rejects messages that are out of order or contradict other workers. No I/O, clocks or locks."""

from collections.abc import Collection, Mapping

from tf_syncdist.aggregation.rounds.round_events import RoundError, SliceKey, SliceSpec
from tf_syncdist.aggregation.rounds.round_state import SliceState


def check_index(key: SliceKey, spec: SliceSpec, worker: int) -> None:
    if not 0 <= key.slice < spec.num_slices:
        raise RoundError(
            f"Expected a slice from 0 to {spec.num_slices - 1}. Received: slice={key.slice} of "
            f"all-reduce {key.exchange} in step {key.run} from worker {worker}."
        )


def check_spec(
    slices: dict[SliceKey, SliceState], key: SliceKey, spec: SliceSpec, worker: int
) -> None:
    """Checks a contribution against its slice or, if that is new, against its all-reduce."""
    state = slices.get(key)
    if state is not None:
        agreed = state.spec
    else:
        others = (s.spec for k, s in reversed(slices.items()) if k.exchange == key.exchange)
        agreed = next(others, spec)._replace(dtype=spec.dtype, elements=spec.elements)
    if agreed == spec:
        return
    what = "shape or dtype" if agreed.layout == spec.layout else "list of shapes and dtypes"
    raise RoundError(
        f"Expected every worker to send the same {what} for slice {key.slice} of all-reduce "
        f"{key.exchange} in step {key.run}: {agreed.elements} x {agreed.dtype} in "
        f"{agreed.num_slices} slice(s), layout {agreed.layout:016x}, as the first worker did. "
        f"Received: {spec.elements} x {spec.dtype} in {spec.num_slices} slice(s), layout "
        f"{spec.layout:016x}, from worker {worker}. Build the same model and use the same "
        "optimizer on every worker. If the step gathers examples from the workers' own batches, "
        "also pad those to a fixed length."
    )


def check_all_closed(
    slices: Mapping[SliceKey, SliceState], worker: int, run: int, exchanges: int
) -> None:
    """Checks that a worker may finish a step, given the step's known slices."""
    # A shard without any slice of an exchange knows nothing about it.
    known = {key.exchange: state.spec.num_slices for key, state in slices.items()}
    for exchange, num_slices in known.items():
        closed = sum(s.closed for key, s in slices.items() if key.exchange == exchange)
        if exchange < exchanges and closed < num_slices:
            raise RoundError(
                f"A worker cannot finish step {run} before all slices of all-reduce {exchange} are "
                f"closed. Received: all_reduces={exchanges} from worker {worker}, while {closed} "
                f"of {num_slices} are closed."
            )
    if max(known, default=-1) >= exchanges:
        raise RoundError(
            f"Expected {max(known) + 1} or more all-reduces in step {run}, because a worker has "
            f"already contributed to that many. Received: all_reduces={exchanges} from worker "
            f"{worker}. Every worker must run the same program."
        )


def wrong_count(known: int, run: int, received: str, worker: int) -> RoundError:
    return RoundError(
        f"Expected {known} all-reduce(s) in step {run}, as on the worker that completed this step "
        f"first. Received: {received} from worker {worker}. Every worker must run the same program."
    )


def unknown_worker(worker: int, present: Collection[int]) -> RoundError:
    return RoundError(
        f"Expected one of the present workers {sorted(present)}. Received: worker={worker}."
    )


def wrong_step(worker: int, run: int, position: int, verb: str) -> RoundError:
    return RoundError(
        f"Expected worker {worker} to {verb} step {position}, its first unfinished step. "
        f"Received: step={run}."
    )


def wrong_resume(worker: int, run: int, first: int, last: int) -> RoundError:
    return RoundError(
        f"Expected worker {worker} to resume between its current step, {first}, and the job's "
        f"latest step, {last}. Received: step={run}."
    )
