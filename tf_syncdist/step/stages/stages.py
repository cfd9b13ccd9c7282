"""Schedules the operations of a training step for a worker that computes several batch pieces.

The step is traced for one piece (per-replica batch). Operations that depend on the piece run for
each piece, and all others run once. The step thus becomes alternating *stages*, for example:

    0  once        increment a counter
    1  each piece  forward and backward pass, metrics; gradients are summed over all pieces
    2  once        optimizer update; update a teacher model from the new weights

More stages follow if a gradient depends on updated weights, as in many GANs. The schedule preserves
the program order of reads and writes of replicated variables. This module does not use TensorFlow.
"""

import enum
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

# Maximum number of stages. It bounds the cost, as each per-piece stage may repeat the forward pass.
MOST_STAGES = 33


class Kind(enum.Enum):
    PLAIN = "It is executed where its outputs are needed."
    OF_PIECE = "The same, and its outputs differ from piece to piece: rows, random numbers."
    EFFECT = "It writes variables, or does something else that lasts."
    SUM = "Its inputs are added up over all pieces; its outputs are the sums."
    RESULT = "Its input is returned."


class Operation(NamedTuple):
    """One operation of a training step, with its data and variable dependencies.

    Args:
        inputs: Indices of the earlier operations whose outputs it consumes.
        uses: IDs of the variables that it reads or writes.
        writes: IDs of the variables that it writes.
    """

    kind: Kind
    inputs: Sequence[int] = ()
    uses: frozenset[int] = frozenset()
    writes: frozenset[int] = frozenset()


class Stage(NamedTuple):
    """A group of operations that run together, in program order.

    Args:
        is_once: Whether the stage runs once per step, rather than once per piece of the batch.
        operations: Indices of the stage's operations.
    """

    is_once: bool
    operations: list[int]


class NoStagesError(Exception):
    """The step cannot be split into stages without reordering its variable reads and writes."""


class Dependence:
    """Finds the operations whose results differ between batch pieces or between workers.

    Args:
        local: IDs of worker-local variables, such as metrics.
        common: IDs of variables that must be identical on all workers. Any other variable becomes
            local if the step writes a worker-specific value to it.

    Attributes:
        on_piece: For each operation, whether it depends on the piece.
        is_own: For each operation, whether it depends on the piece or on a local variable.
        apart: Indices of the operations that would make `common` variables diverge.
    """

    def __init__(
        self, operations: Sequence[Operation], local: Collection[int], common: Collection[int]
    ) -> None:
        self.local, self._operations = set(local), operations
        while more := self._follow().difference(self.local, common):
            self.local |= more
        self.apart = [
            n for n, op in enumerate(operations) if self.is_own[n] and op.writes - self.local
        ]

    def _follow(self) -> set[int]:
        """Propagates dependencies; returns the variables that receive worker-specific values."""
        self.on_piece: list[bool] = []
        self.is_own: list[bool] = []
        for op in self._operations:
            inputs = () if op.kind is Kind.SUM else op.inputs
            on_piece = op.kind is Kind.OF_PIECE or any(self.on_piece[i] for i in inputs)
            is_own = not self.local.isdisjoint(op.uses) or any(self.is_own[i] for i in inputs)
            self.on_piece.append(on_piece)
            self.is_own.append(on_piece or is_own)
        pairs = zip(self._operations, self.is_own, strict=True)
        return {v for op, is_own in pairs if is_own for v in op.writes}


def stages_of(
    operations: Sequence[Operation], dependence: Dependence, random_states: Collection[int] = ()
) -> list[Stage]:
    """Splits a step's operations into stages that run either once or for each batch piece.

    `dependence.apart` must be empty. A stage that draws from one of the `random_states` also
    includes the operations that advance that generator.

    Raises:
        NoStagesError: If no valid schedule exists within `MOST_STAGES` stages.
    """
    plan = _Plan(operations, dependence)
    found = []
    for time in range(plan.last + 1):
        roots = [n for n, at in plan.times.items() if at == time]
        needed = plan.needed_by(roots)
        if time % 2:
            drawn = {v for n in needed for v in operations[n].uses if v in random_states}
            roots += [n for n in plan.times if operations[n].writes & drawn and plan.fits(n, time)]
            needed = plan.needed_by(roots)
        if needed:
            found.append(Stage(time % 2 == 0, sorted(needed)))
    return found


class _Plan:
    """Assigns a stage index (*time*) to each *root*: a side effect, a sum or a step output.

    Even stages run once per step, and odd stages run for each piece of the batch.
    """

    def __init__(self, operations: Sequence[Operation], dependence: Dependence) -> None:
        self._operations, self._dependence = operations, dependence
        self._roots = [
            n for n, op in enumerate(operations) if op.kind not in (Kind.PLAIN, Kind.OF_PIECE)
        ]
        self.times = {n: int(self._is_for_each(n)) for n in self._roots}
        # Roots whose outputs stay available to all later stages, and so are never recomputed.
        self._kept = {
            n for n in self._roots if operations[n].kind is Kind.SUM or not self._is_for_each(n)
        }
        self._after, self._before = self._find_order()
        self._take_earliest()
        self._earliest = dict(self.times)
        self.last = max((t + t % 2 for t in self.times.values()), default=0)
        self._put_off()

    def needed_by(self, roots: Collection[int]) -> set[int]:
        """Returns the operations `roots` and their dependencies that must run in the same stage."""
        found, left = set(roots), list(roots)
        while left:
            for number in self._operations[left.pop()].inputs:
                if number not in found and number not in self._kept:
                    found.add(number)
                    left.append(number)
        return found

    def fits(self, root: int, time: int) -> bool:
        """Returns whether operation `root` can run in stage `time` given its dependencies."""
        return self._earliest[root] <= time <= self._latest(root)

    def _is_for_each(self, number: int) -> bool:
        kind = self._operations[number].kind
        if kind is Kind.RESULT:
            # A metric's result is read once, after all pieces have updated the metric.
            return self._dependence.on_piece[number]
        return kind is Kind.SUM or self._dependence.is_own[number]

    def _latest(self, root: int) -> int:
        return min((self.times[n] for n in self._before[root]), default=self.last)

    def _find_order(self) -> tuple[dict[int, list[int]], dict[int, list[int]]]:
        """Returns the predecessors and successors of each side effect, sum and step output."""
        operations, local = self._operations, self._dependence.local
        # A large model has tens of thousands of operations, so sets of roots are bit masks.
        bit = {n: 1 << place for place, n in enumerate(self._roots)}
        after, before = [0] * len(operations), [0] * len(operations)
        numbers = range(len(operations))
        for bits, order in ((after, numbers), (before, reversed(numbers))):
            nearest: dict[int, int] = {}
            for n in order:
                for variable in operations[n].uses - local:
                    bits[n] |= nearest.get(variable, 0)
                nearest |= {variable: bit[n] for variable in operations[n].writes}
        for n, op in enumerate(operations):
            for i in op.inputs:
                after[n] |= bit[i] if i in self._kept else after[i]
                before[n] |= 0 if i in self._kept else before[i]
        return (
            {n: list(self._roots_in(after[n])) for n in self._roots},
            {n: list(self._roots_in(before[n] & ~bit[n])) for n in self._roots},
        )

    def _roots_in(self, bits: int) -> Iterator[int]:
        while bits:
            place = bits.bit_length() - 1
            bits ^= 1 << place
            yield self._roots[place]

    def _take_earliest(self) -> None:
        times, before = self.times, None

        def not_before(root: int, time: int) -> None:
            times[root] = max(times[root], time + (time - times[root]) % 2)

        while times != before:
            before = dict(times)
            for root in self._roots:
                for other in self._after[root]:
                    not_before(root, times[other] + times[other] % 2)
                for other in self._before[root]:
                    not_before(other, times[root])
            if max(times.values(), default=0) >= MOST_STAGES:
                raise NoStagesError

    def _put_off(self) -> None:
        """Delays outputs to the last valid stage, and metric updates to their inputs' stage."""
        operations, on_piece = self._operations, self._dependence.on_piece
        sums = [n for n in self._roots if operations[n].kind is Kind.SUM]
        computed: dict[int, frozenset[int]] = {}
        for time in {self.times[n] for n in sums}:
            for n in self.needed_by([n for n in sums if self.times[n] == time]):
                computed[n] = computed.get(n, frozenset()) | {time}
        for n, op in enumerate(operations):
            near = [computed[i] for i in op.inputs if on_piece[i] and i in computed]
            if near and n not in computed:
                computed[n] = frozenset.intersection(*near) or frozenset.union(*near)
        for n in self._roots:
            if n not in self._kept:
                times = [time for time in computed.get(n, ()) if self.fits(n, time)]
                self.times[n] = max(times, default=self.times[n])
            elif operations[n].kind is Kind.RESULT:
                self.times[n] = self._latest(n)
