"""When each operation of a step is executed, if a worker computes several pieces of a batch. Pure.

A step is traced for one piece. What depends on the piece is executed for each of them, and all else
once. So a step becomes *stages*, which take turns:

    0  once        a counter goes up
    1  each piece  forward and backward pass, metrics; gradients are added up over all pieces
    2  once        the update; a teacher follows the weights

If a gradient needs the weights of after an update, as in many GANs, more stages follow. Every
operation sees the variables that all workers hold alike as it does in the program.
"""

import enum
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

# Each of the stages for pieces may compute the forward pass again.
MOST_STAGES = 33


class Kind(enum.Enum):
    PLAIN = "It is executed where its outputs are needed."
    OF_PIECE = "The same, and its outputs differ from piece to piece: rows, random numbers."
    EFFECT = "It writes variables, or does something else that lasts."
    SUM = "Its inputs are added up over all pieces; its outputs are the sums."
    RESULT = "Its input is returned."


class Operation(NamedTuple):
    """One operation of a step.

    Args:
        inputs: The numbers of the operations whose outputs it is given; all are before it.
        uses: The variables that it reads or writes, and
        writes: those that it writes.
    """

    kind: Kind
    inputs: Sequence[int] = ()
    uses: frozenset[int] = frozenset()
    writes: frozenset[int] = frozenset()


class Stage(NamedTuple):
    """What is executed together, in the order of the program.

    Args:
        is_once: Whether it is executed once, or else for each piece.
    """

    is_once: bool
    operations: list[int]


class NoStagesError(Exception):
    """No order of stages lets all operations see what they see in the program."""


class Dependence:
    """What differs between pieces, or between workers.

    Args:
        local: Variables that each worker holds for itself, such as metrics.
        common: Those that all have to hold alike. Others are local if a piece changes them.

    Attributes:
        on_piece: Of each operation, whether it depends on the piece, and
        is_own: whether on that or on a local variable.
        apart: The operations that would let common variables differ between workers.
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
        """Returns the variables that are written with what only this worker has."""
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
    """Returns the stages of a step in which nothing comes `apart`.

    Every stage that draws numbers by one of the `random_states` advances it as the program does.

    Raises:
        NoStagesError: If there are none, or too many.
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
    """Finds a time for each *root*: an effect, a sum or a result. Even ones are for once."""

    def __init__(self, operations: Sequence[Operation], dependence: Dependence) -> None:
        self._operations, self._dependence = operations, dependence
        self._roots = [
            n for n, op in enumerate(operations) if op.kind not in (Kind.PLAIN, Kind.OF_PIECE)
        ]
        self.times = {n: int(self._is_for_each(n)) for n in self._roots}
        # What these have made is there for all later stages.
        self._kept = {
            n for n in self._roots if operations[n].kind is Kind.SUM or not self._is_for_each(n)
        }
        self._after, self._before = self._find_order()
        self._take_earliest()
        self._earliest = dict(self.times)
        self.last = max((t + t % 2 for t in self.times.values()), default=0)
        self._put_off()

    def needed_by(self, roots: Collection[int]) -> set[int]:
        """Returns some roots, and what is to be executed with them."""
        found, left = set(roots), list(roots)
        while left:
            for number in self._operations[left.pop()].inputs:
                if number not in found and number not in self._kept:
                    found.add(number)
                    left.append(number)
        return found

    def fits(self, root: int, time: int) -> bool:
        """Returns whether a root would see the right values at a time."""
        return self._earliest[root] <= time <= self._latest(root)

    def _is_for_each(self, number: int) -> bool:
        kind = self._operations[number].kind
        if kind is Kind.RESULT:
            # A metric's result is read when all pieces are in it.
            return self._dependence.on_piece[number]
        return kind is Kind.SUM or self._dependence.is_own[number]

    def _latest(self, root: int) -> int:
        return min((self.times[n] for n in self._before[root]), default=self.last)

    def _find_order(self) -> tuple[dict[int, list[int]], dict[int, list[int]]]:
        """Returns of each root which ones it has to follow, and which ones have to follow it."""
        operations, local = self._operations, self._dependence.local
        # A large model has tens of thousands of operations, so sets of roots are bits.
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
        """Has results read at the end, and metrics updated where their inputs are computed."""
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
