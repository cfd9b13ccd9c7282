"""What has to be true in every job, whatever fails."""

from .program import Program


class Checks:
    """Compares what workers hold.

    Args:
        wanted: How many workers a round waits for.
    """

    def __init__(self, wanted: int) -> None:
        self._wanted = wanted
        self._weights: dict[int, tuple[int, bytes]] = {}
        self._members: dict[int, tuple[int, tuple[int, ...]]] = {}
        # Who is cut off may be the only one that has the result of its last round. The others do
        # that round without it then, and it is given their variables. So what it held counts only
        # once it has done another round with an exchange.
        self._last: dict[int, tuple[int, bytes]] = {}
        # The same for the workers with which it has shared out a validation since.
        self._shared: dict[int, tuple[int, tuple[int, ...]]] = {}

    def after_run(self, worker: int, program: Program) -> None:
        """Looks at a worker that has done a run."""
        before, shared = self._last.pop(worker, None), self._shared.pop(worker, None)
        if program.was_given_state:
            before = None
        program.was_given_state = False
        if program.controller.is_ahead:
            return
        run, weights = program.controller.run, program.weights.tobytes()
        self._last[worker] = run, weights
        if before is None or program.result is None:
            return
        if shared is not None:
            self._compare_members(worker, *shared)
        if self._look(worker, *before) == worker:
            used = program.contributors(self._wanted)
            assert all(used), (
                f"the result of round {run - 1} is no mean of different workers' gradients: "
                f"{program.result}"
            )

    def after_validation(self, worker: int, run: int, members: tuple[int, ...]) -> None:
        """Takes note of who a worker thinks has had a part of a validation."""
        # Who is cut off may compute all of it alone, whatever the others do.
        if members != (worker,):
            self._shared[worker] = run, members

    def _compare_members(self, worker: int, run: int, members: tuple[int, ...]) -> None:
        first, expected = self._members.setdefault(run, (worker, members))
        assert members == expected, (
            f"after {run} rounds, workers {first} and {worker} share out a validation among "
            f"{expected} and {members}"
        )

    def after_end(self, worker: int, program: Program) -> None:
        """Looks at a worker whose program is done."""
        self._last[worker] = program.controller.run, program.weights.tobytes()

    def at_the_end(self, done: dict[int, int | None], expected: int) -> None:
        """Looks at how many rounds each worker has done, and at what it holds."""
        assert set(done.values()) == {expected}, f"expected {expected} rounds, did {done}"
        for worker in done:
            self._look(worker, *self._last[worker])

    def _look(self, worker: int, run: int, weights: bytes) -> int:
        first, expected = self._weights.setdefault(run, (worker, weights))
        assert weights == expected, (
            f"after {run} rounds, workers {first} and {worker} hold different variables"
        )
        return first
