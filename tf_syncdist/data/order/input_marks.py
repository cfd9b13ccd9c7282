"""What a job learns about an input while it trains, and needs to find a position in it again."""

from collections.abc import Iterator
from typing import NamedTuple

from tf_syncdist.data.batches.sections import Section
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session

# The index of these three holds all of their data, after the key of the input.
_LENGTH = Collective("length of a pass", pb.WAIT_FOR_NONE, pinned=64)
_ORIGIN = Collective("new pass", pb.WAIT_FOR_NONE, pinned=2)
_PASS_END = Collective("end of a pass", pb.WAIT_FOR_NONE, pinned=2)
_SKIPPED = Collective("skipped input")
_SKIPPED_BY_ALL = Collective("skipped input", pb.WAIT_FOR_ALL)
_ENDED = Collective("end of the resumed pass", pb.WAIT_FOR_ALL)


class InputPosition(NamedTuple):
    """The number of an iterator over an input, and how many steps have read from it."""

    iterator: int = 0
    steps: int = 0


class PassEnd(NamedTuple):
    """Where a pass of unknown length has ended in a `fit`. The default is the start of training.

    Attributes:
        epochs: How many epochs were complete.
        passes: How many passes were complete.
        steps: Keras' count of the steps in a pass, at which it ends any later one; 0 if unknown.
    """

    epochs: int = 0
    passes: int = 0
    steps: int = 0

    def position_after(self, epochs: int, steps_per_epoch: int) -> tuple[int, int]:
        """Returns how many whole passes and further batches some epochs read.

        >>> PassEnd(epochs=3, passes=1, steps=26).position_after(7, steps_per_epoch=10)
        (2, 10)
        """
        if not self.steps:
            return 0, epochs * steps_per_epoch
        # An epoch ends early if the pass ends.
        passes, epochs = divmod(epochs - self.epochs, -(-self.steps // steps_per_epoch))
        return max(self.passes + passes, 0), epochs * steps_per_epoch


class InputParts(NamedTuple):
    """How the workers divide the current pass, which a job must know to resume within it.

    Attributes:
        shares: The workers' shares; empty if they are equal.
        section: The section of the pass that they are reading.
        head_steps: In the rest of a pass, how many steps its head has taken.
    """

    shares: tuple[int, ...] = ()
    section: Section = Section.WHOLE
    head_steps: int = 0

    def to_numbers(self) -> list[int]:
        return [int(self.section), self.head_steps, *self.shares]

    @classmethod
    def from_numbers(cls, numbers: list[int]) -> InputParts:
        section, head_steps, *shares = numbers or cls().to_numbers()
        return cls(tuple(shares), Section(section), head_steps)


class InputMarks:
    """The marks of a worker that trains alone.

    Attributes:
        lengths: The measured length of each repeated dataset; see `PassLengths`.
        origin: Where the job last started a new pass instead of continuing its iterator.
        is_misaligned: Whether this worker has started such a pass alone.
        pass_end: The latest end of a pass that the earlier ones did not predict.
    """

    def __init__(self) -> None:
        self.lengths: dict[int, int] = {}
        self.origin = InputPosition()
        self.is_misaligned = False
        self.pass_end = PassEnd()

    def to_numbers(self) -> list[int]:
        return [*self.origin, *(number for pair in self.lengths.items() for number in pair)]

    def restore(self, numbers: list[int]) -> None:
        self.origin = InputPosition(*numbers[:2])
        self.lengths = dict(zip(numbers[2::2], numbers[3::2], strict=True))

    def record_length(self, key: int, length: int) -> None:
        """Records a length, on any thread."""
        self.lengths = self.lengths | {key: length}

    def move_origin(self, origin: InputPosition) -> None:
        self.origin, self.is_misaligned = origin, False

    def record_pass_end(self, end: PassEnd) -> None:
        self.pass_end = max(self.pass_end, end)

    def publish(self) -> None:
        """Stores new lengths in the job state. It is cheap enough for every step."""

    def refresh(self) -> None:
        """Adopts the marks in the job state."""

    def largest(self, value: int, step: int, awaits_stragglers: bool = False) -> int:
        """Returns the largest value of the workers that resume at `step`."""
        return value

    def has_any_ended(self, has_ended: bool, step: int) -> bool:
        """Returns whether any of the workers that resume at `step` has no input left."""
        return has_ended


class JobMarks(InputMarks):
    """The marks of a synchronous job. Its state keeps them for workers that join later."""

    def __init__(self, session: Session, key: int) -> None:
        super().__init__()
        self._session, self._key = session, key
        self._unpublished: list[tuple[int, int]] = []

    def record_length(self, key: int, length: int) -> None:
        super().record_length(key, length)
        self._unpublished.append((key, length))

    def move_origin(self, origin: InputPosition) -> None:
        super().move_origin(origin)
        self._session.collectives.barrier(_ORIGIN.at(None, self._key, *origin))

    def record_pass_end(self, end: PassEnd) -> None:
        super().record_pass_end(end)
        self._session.collectives.barrier(_PASS_END.at(None, self._key, *end))

    def publish(self) -> None:
        while self._unpublished:
            self._session.collectives.barrier(_LENGTH.at(None, self._key, *self._unpublished.pop()))

    def refresh(self) -> None:
        for key, length in pinned_indices(self._session, _LENGTH, self._key):
            super().record_length(key, length)
        for origin in map(InputPosition._make, pinned_indices(self._session, _ORIGIN, self._key)):
            if origin > self.origin:
                super().move_origin(origin)
        for end in map(PassEnd._make, pinned_indices(self._session, _PASS_END, self._key)):
            super().record_pass_end(end)

    def largest(self, value: int, step: int, awaits_stragglers: bool = False) -> int:
        collective = _SKIPPED_BY_ALL if awaits_stragglers else _SKIPPED
        return self._largest(collective.at(step, self._key), value)

    def has_any_ended(self, has_ended: bool, step: int) -> bool:
        return bool(self._largest(_ENDED.at(step, self._key), has_ended))

    def _largest(self, collective: Collective, value: int) -> int:
        reduced = self._session.collectives.reduce(collective, [(Combination.LARGEST, value)])
        return int(reduced.values[0])


def pinned_indices(session: Session, collective: Collective, input_key: int) -> Iterator[list[int]]:
    """Yields the rest of each index that the job state has for a collective about one input."""
    for result in list(session.job_state.message.pinned_results):
        key = result.header.key
        if key.name == collective.name and key.index[0] == input_key:
            yield key.index[1:]
