"""Recognizes the steps that must be compiled, and measures what that costs. No I/O or clocks."""

import collections
import statistics
from collections.abc import Hashable, Iterable, Sequence

_KEPT_STEPS = 15

# Other shapes of a function take about as long to compile as earlier ones, unless the host is busy.
_WAIT_FACTOR, _MIN_WAIT_SECONDS = 4.0, 10.0
# A step may be announced twice, for its trace and its compilation. The peers must not time out.
_MAX_FRACTION_OF_TIMEOUT = 1 / 3

# The advice needs all three. A short last batch, or new shares, cause fewer recompilations.
_ADVICE_COUNT, _ADVICE_SECONDS, _ADVICE_FRACTION = 5, 5.0, 0.25


class StepFunction:
    """One trace of a training step. TensorFlow optimizes it at first, and XLA for each shape.

    Attributes:
        uses_xla: Whether XLA compiles a part of it.
        variables: Identifies its variables. A later trace with the same ones is a retrace.
        compiled: The signatures for which it has been computed.
        max_seconds: The duration of its longest step with a new signature.
    """

    def __init__(self, uses_xla: bool, variables: Iterable[int] = ()) -> None:
        self.uses_xla, self.variables = uses_xla, hash(frozenset(variables))
        self.compiled: set[Hashable] = set()
        self.max_seconds = 0.0


class Compilations:
    """Follows one worker's steps. All durations exclude its waits for input and for peers.

    Attributes:
        is_compiling: Whether the step in progress, or else the last one, has a new function or new
            shapes for XLA. Its duration then says nothing about the worker's speed.
        trace_seconds: The time spent on tracing since the last computed step.
    """

    def __init__(self) -> None:
        self.is_compiling = False
        self.trace_seconds = 0.0
        self._function = StepFunction(uses_xla=False)
        self._signatures: Sequence[Hashable] = ()
        self._traced_variables: set[int] = set()
        self._usual: collections.deque[float] = collections.deque(maxlen=_KEPT_STEPS)
        self._with_xla: collections.deque[float] = collections.deque(maxlen=_KEPT_STEPS)
        self._recompilations, self._lost_seconds = 0, 0.0
        # The latest trace's duration, and that of its first step.
        self._last_trace, self._serves_all_sizes = (0.0, 0.0), False
        self._has_advised = False

    @property
    def compile_seconds(self) -> float:
        """How much longer a step takes if XLA must compile it; 0 if XLA has compiled none."""
        return self._excess(statistics.median(self._with_xla or [0.0]))

    @property
    def new_size_seconds(self) -> float:
        """What another batch size costs: a compilation by XLA, or what the last trace has cost."""
        tracing, first_step = self._last_trace
        retrace = 0.0 if self._serves_all_sizes else tracing + self._excess(first_step)
        return max(self.compile_seconds, retrace)

    def record_generality(self, serves_all_sizes: bool) -> None:
        """Records whether the step of `fit` has one trace for all batch sizes."""
        self._serves_all_sizes = serves_all_sizes

    def expect(self, function: StepFunction, signatures: Sequence[Hashable]) -> None:
        """Describes the next step. Each device compiles for itself, and has its own signature."""
        self._function, self._signatures = function, signatures

    def record_trace(self, total_seconds: float) -> None:
        self.trace_seconds = total_seconds

    def begin(self, computes: bool) -> None:
        """Starts a step. One that is replayed or skipped compiles nothing."""
        self.is_compiling = computes and not self._function.compiled.issuperset(self._signatures)
        if not self.is_compiling:
            self._signatures = ()

    def max_wait_seconds(self, timeout_seconds: float, is_tracing: bool = False) -> float:
        """Returns for how long the job should wait for the trace or step that begins now."""
        limit = _MAX_FRACTION_OF_TIMEOUT * timeout_seconds
        if is_tracing or not self._function.compiled:
            return limit
        return min(limit, max(_MIN_WAIT_SECONDS, _WAIT_FACTOR * self._function.max_seconds))

    def end(self, computed: bool, seconds: float) -> None:
        """Records the duration of a step."""
        function, signatures, self._signatures = self._function, self._signatures, ()
        self.is_compiling &= computed
        if self.is_compiling:
            self._last_trace = self.trace_seconds, seconds
            if function.variables in self._traced_variables:
                self._recompilations += 1
                self._lost_seconds += self.trace_seconds + self._excess(seconds)
            if function.uses_xla:
                self._with_xla.append(seconds)
            self._traced_variables.add(function.variables)
            function.compiled.update(signatures)
            function.max_seconds = max(function.max_seconds, seconds)
        elif computed:
            self._usual.append(seconds)
        if computed:
            self.trace_seconds = 0.0

    def take_advice(self, training_seconds: float) -> str:
        """Returns a message, at most once, if recompiling has taken much of the training's time."""
        is_much = self._lost_seconds >= max(_ADVICE_SECONDS, _ADVICE_FRACTION * training_seconds)
        if self._has_advised or self._recompilations < _ADVICE_COUNT or not is_much:
            return ""
        self._has_advised = True
        remedy = "give the step's `tf.function` an `input_signature` with `None` for those sizes"
        if self._function.uses_xla:
            remedy = "pass `jit_compile=False`"
        return (
            f"the training step was compiled again for {self._recompilations} new input shapes, "
            f"which took {self._lost_seconds:.0f} s of the {training_seconds:.0f} s of training so "
            "far. Pad the batches to one or a few fixed shapes, for example with "
            f"`padded_batch(..., padded_shapes=...)`, or {remedy}"
        )

    def _excess(self, seconds: float) -> float:
        return max(0.0, seconds - statistics.median(self._usual or [0.0]))
