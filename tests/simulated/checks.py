"""What has to be true in every job, whatever fails."""

from .program import Program


class Checks:
    """Compares what workers hold.

    Args:
        wanted: How many workers a round waits for.
        workers: How many there are.
        min_contributors: With how few a round may close; by default, `wanted`.
    """

    def __init__(self, wanted: int, workers: int, min_contributors: int = 0) -> None:
        self._wanted, self._are_few = wanted, 2 * (min_contributors or wanted) <= workers
        # How many runs each worker was told to be over.
        self._heard: dict[int, int] = {}
        # Where few are enough for a round, they are ahead of the results that the others have. If
        # they are lost, these do such rounds anew, though they have heard that they are over.
        self._undone: set[int] = set()
        # What was held before each result.
        self._before: dict[tuple[int, bytes], bytes] = {}
        self._weights: dict[int, tuple[int, bytes]] = {}
        self._members: dict[int, tuple[int, tuple[int, ...]]] = {}
        # Who is cut off may be the only one that has the result of its last round. The others do
        # that round without it then, and it is given their variables. So what it held counts only
        # once it has done another round with an exchange.
        self._last: dict[int, tuple[int, bytes]] = {}
        # The same for the workers with which it has shared out a validation since.
        self._shared: dict[int, tuple[int, tuple[int, ...]]] = {}

    def hear(self, worker: int, run: int) -> None:
        """Takes note that the first shard has told a worker that a run is over."""
        self._heard[worker] = max(run + 1, self._heard.get(worker, 0))

    def after_run(self, worker: int, program: Program) -> None:
        """Looks at a worker that has done a run."""
        before, shared = self._last.pop(worker, None), self._shared.pop(worker, None)
        if program.was_given_state:
            before = None
        program.was_given_state = False
        if program.controller.step.is_ahead:
            return
        run, weights = program.controller.run, program.weights.tobytes()
        self._last[worker] = run, weights
        if before is None or program.result is None:
            return
        if shared is not None:
            self._compare_members(worker, *shared)
        held = self._before.setdefault((run, program.result.tobytes()), before[1])
        assert held == before[1], f"worker {worker} applies result {run - 1} to other variables"
        if self._are_few and before[0] not in self._weights:
            if any(heard >= before[0] for w, heard in self._heard.items() if w != worker):
                self._undone.add(before[0])
        if self._look(worker, *before) == worker:
            used = program.contributors(self._wanted)
            assert all(used), (
                f"the result of round {run - 1} is no mean of different workers' gradients: "
                f"{program.result}"
            )

    def after_loss_of_sole_member(self, worker: int) -> None:
        """Forgets the steps that only this worker completed, because no process holds them now."""
        self._last.pop(worker, None)
        self._shared.pop(worker, None)
        kept = max((step for step, _ in self._last.values()), default=0)
        self._before = {key: held for key, held in self._before.items() if key[0] <= kept}
        for records in (self._weights, self._members):
            for step in [step for step in records if step > kept and records[step][0] == worker]:
                del records[step]

    def after_checkpoint(self, worker: int, program: Program) -> None:
        """Requires that the job continues with the variables that a worker has saved."""
        self._look(worker, program.controller.run, program.weights.tobytes())

    def after_validation(self, worker: int, run: int, members: tuple[int, ...]) -> None:
        """Takes note of who a worker thinks has had a part of a validation."""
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
        self._undone.clear()
        for worker in done:
            self._look(worker, *self._last[worker])

    def _look(self, worker: int, run: int, weights: bytes) -> int:
        first, expected = self._weights.setdefault(run, (worker, weights))
        assert weights == expected or run in self._undone, (
            f"after {run} rounds, workers {first} and {worker} hold different variables"
        )
        return first
