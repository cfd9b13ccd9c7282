"""Tracks the variables that must be identical on all workers, without keeping them alive."""

import collections
import dataclasses
import weakref
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.errors import ModelMismatchError
from tf_syncdist.propagation import variable_matching
from tf_syncdist.step import carried_variables as carried_variables
from tf_syncdist.step.runtime.divergence import VariableKey
from tf_syncdist.step.runtime.variable_usage import VariableUsage
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.step.undo import Snapshot
from tf_syncdist.tf_internals import optimizer_adapter
from tf_syncdist.tf_internals import variables as vars_lib
from tf_syncdist.tf_internals.variables import Spec, VariableRegistry, variables_of


class _Use(NamedTuple):
    """The latest section that used a variable, and how many namesakes it had used before that.

    `variable_matching.py` defines sections.
    """

    section: int
    namesakes: int


@dataclasses.dataclass(eq=False)
class _Entry:
    """What is known about one variable.

    Attributes:
        name: Keras' path of the variable if an optimizer has used it; otherwise TensorFlow's name.
        given_name: Its name on the source of its broadcast, if the names differ there.
        use: With the name, this identifies the variable on all workers.
        previous_use: The value of `use` before the current section.
        common_sum: For a variable that workers add to, its last value that was common to all.
        assignments: How often the script had assigned it when the workers last agreed on its value.
        is_interrupted: Whether a failed `fit` has used it, and the workers have yet to compare it.
        is_outdated: Whether it may have been trained in calls of `fit` that this worker has missed.
        needs_broadcast: Whether the next step that uses it must treat it as new.
    """

    variable: weakref.ref
    name: str
    given_name: str = ""
    use: _Use | None = None
    previous_use: _Use | None = None
    common_sum: np.ndarray | None = None
    assignments: int = 0
    is_interrupted: bool = False
    is_outdated: bool = False
    needs_broadcast: bool = False

    @property
    def key(self) -> VariableKey:
        section, namesakes = self.use or (0, 0)
        return variable_matching.unique_name(self.given_name or self.name, namesakes), section


class _EnclosingFit(NamedTuple):
    """What `CommonState` knows about a `fit` whose callback has called another one."""

    section: int
    namesakes: collections.Counter[str]
    changed: weakref.WeakValueDictionary[int, tf.Variable]


class CommonState:
    """Implements `VariableStore`.

    A variable that the script has dropped keeps its position, without a name or a value, until the
    next `commit`. The garbage collector therefore cannot shift the lists of a state transfer.

    Args:
        registry: The variables of the strategy's scope.
        accumulates_sums: Whether optimizers accumulate the gradients of all workers, not their own.

    Attributes:
        usage: The variables of the recent steps.
        changed_in_fit: By `id`, those that the steps of the latest `fit` write, and the scalars
            that they read, which a callback may set.
    """

    def __init__(self, registry: VariableRegistry, accumulates_sums: bool = False) -> None:
        self.usage = VariableUsage()
        self.changed_in_fit = weakref.WeakValueDictionary[int, tf.Variable]()
        self._registry, self._accumulates_sums = registry, accumulates_sums
        self._entries: dict[int, _Entry] = {}
        self._common: list[_Entry] = []
        self._new: list[tf.Variable] = []
        self._restored: set[int] = set()
        self._section = 0
        self._namesakes: collections.Counter[str] = collections.Counter()
        self._enclosing: list[_EnclosingFit] = []
        self._in_last_step: set[int] = set()
        # A custom loop has no result, so a straggler may still need its last model's variables.
        self._retained: list[tf.Variable] = []

    def _entry(self, variable: tf.Variable) -> _Entry:
        key = id(variable)

        def forget(_: object) -> None:
            self._entries.pop(key, None)
            self.usage.forget(key)

        if key not in self._entries:
            self._entries[key] = _Entry(weakref.ref(variable, forget), variable.name.split(":")[0])
        return self._entries[key]

    def _alive(self) -> list[tf.Variable]:
        return [v for v in (entry.variable() for entry in self._common) if v is not None]

    # The `fit` calls and steps that use the variables.

    def begin_fit(self, fit: int) -> None:
        if variable_matching.is_of_fit(self._section):
            outer = _EnclosingFit(self._section, self._namesakes.copy(), self.changed_in_fit.copy())
            self._enclosing.append(outer)
        self._begin_section(variable_matching.section_of(fit, has_ended=False))
        self.changed_in_fit.clear()

    def end_fit(self, fit: int) -> None:
        if self._enclosing:
            self._section, self._namesakes, self.changed_in_fit = self._enclosing.pop()
            return
        self._begin_section(variable_matching.section_of(fit, has_ended=True))
        self._retained, self._restored = [], set()

    def _begin_section(self, section: int) -> None:
        if section != self._section:
            self._section = section
            self._namesakes.clear()

    def forget_steps(self) -> None:
        """Discards the steps of a failed `fit`, which some workers may never have begun."""
        self.usage.clear()
        for entry in filter(self._is_in_open_section, self._common):
            entry.is_interrupted = True
            if entry.previous_use and entry.key[1] == self._section:
                entry.use = entry.previous_use
                self._namesakes[entry.name] -= 1

    def _is_in_open_section(self, entry: _Entry) -> bool:
        """An enclosing `fit` keeps its variables, which a worker that rejoins it must find."""
        sections = (self._section, *(outer.section for outer in self._enclosing))
        return entry.use is not None and entry.use.section in sections

    def take_interrupted(self) -> list[VariableKey]:
        """Returns the variables that failed `fit` calls have used since the previous call."""
        found = [entry for entry in self._common if entry.is_interrupted]
        for entry in found:
            entry.is_interrupted = False
        return [entry.key for entry in found]

    def name_by_path(self, variables: Iterable[Any]) -> None:
        """Adopts the paths of Keras variables, such as "sequential/dense/kernel"."""
        for variable in variables:
            # An optimizer may also train a plain `tf.Variable`, which keeps its name.
            if not isinstance(variable, tf.Variable):
                self._entry(variable.value).name = variable.path

    def record_step(self, traced_step: TracedStep) -> bool:
        self._in_last_step = traced_step.used
        if not self.usage.record(traced_step.used):
            return False
        used = self._used_by(traced_step)
        self._record_use(traced_step, used)
        for variable in used:
            if getattr(variable, "column", None) is not None:
                variable.is_carried = traced_step.carried is not None
        if traced_step.written is not None:
            scalars = [variable for variable in used if not variable.shape.rank]
            written = self._registry.containers(traced_step.written)
            written += [v for v in traced_step.written if not self._registry.knows(v)]
            self.changed_in_fit.update({id(v): v for v in (*written, *scalars)})
        return True

    def _used_by(self, traced_step: TracedStep) -> list[tf.Variable]:
        """Returns the variables of a step, in an order that is the same on all workers."""
        return self._registry.containers(traced_step.variables)

    def _record_use(self, traced_step: TracedStep, variables: Sequence[tf.Variable]) -> None:
        for optimizer in traced_step.all_optimizers:
            self.name_by_path([*optimizer.variables, *optimizer_adapter.trained_by(optimizer)])
        for entry in map(self._entry, variables):
            if not self._is_in_open_section(entry):
                entry.previous_use = entry.use
                entry.use = _Use(self._section, self._namesakes[entry.name])
                self._namesakes[entry.name] += 1

    # New variables.

    def keep_own(self, restored: Sequence[tf.Variable]) -> None:
        """Exempts variables that this worker has restored itself from `assign_new`."""
        self._restored = {id(variable) for variable in restored}

    def unsynchronized(self, traced_step: TracedStep) -> list[Spec]:
        used = self._used_by(traced_step)
        known = {entry for entry in self._common if not entry.needs_broadcast}
        self._record_use(traced_step, used)
        chosen = vars_lib.synchronized(used, self._accumulates_sums)
        self._new = [v for v in chosen if self._entry(v) not in known]
        return vars_lib.specs(self._new, {id(v): self._entry(v).name for v in self._new})

    def read_new(self) -> list[np.ndarray]:
        return vars_lib.read(self._new)

    def assign_new(self, values: Sequence[np.ndarray | None]) -> None:
        for variable, value in zip(self._new, values, strict=True):
            if value is not None and id(variable) not in self._restored:
                vars_lib.assign([variable], [value])

    def rename_new(self, names: Sequence[str]) -> None:
        for variable, name in zip(self._new, names, strict=True):
            self._entry(variable).given_name = name

    def commit(self) -> None:
        self._common = list(dict.fromkeys(map(self._entry, (*self._alive(), *self._new))))
        for entry in map(self._entry, self._new):
            entry.is_outdated = entry.needs_broadcast = False
        self.now_common(self._new)
        self._retained, self._new = self._new, []

    def reset(self) -> None:
        if self._enclosing:
            # State transfers must still have the variables of the enclosing `fit`.
            for entry in self._common:
                entry.needs_broadcast = True
            return
        for entry in self._common:
            entry.given_name = ""
        self._common = []

    def mark_outdated(self) -> None:
        for variable in self._registry.alive():
            self._entry(variable).is_outdated = True

    def has_outdated(self) -> bool:
        return any(self._entry(variable).is_outdated for variable in self._new)

    # Synchronized variables.

    def specs(self) -> list[Spec]:
        pairs = ((entry.key[0], entry.variable()) for entry in self._common)
        return [
            ("", "uint8", (0,)) if v is None else (name, v.dtype.name, tuple(v.shape.as_list()))
            for name, v in pairs
        ]

    def last_sections(self) -> list[int]:
        return [entry.key[1] for entry in self._common]

    def read(self) -> list[np.ndarray]:
        variables = (entry.variable() for entry in self._common)
        return [np.zeros(0, np.uint8) if v is None else _common_value(v) for v in variables]

    def read_before(self, snapshot: Snapshot) -> list[np.ndarray]:
        saved, pairs = snapshot.first_copies(), zip(self._common, self.read(), strict=True)
        of_each = ((entry.variable(), value) for entry, value in pairs)
        return [value if v is None or v.total else saved.get(id(v), value) for v, value in of_each]

    def assign(self, values: Sequence[np.ndarray | None]) -> None:
        for entry, value in zip(self._common, values, strict=True):
            variable = entry.variable()
            if variable is None:
                continue
            if value is not None:
                vars_lib.assign([variable], [value])
            elif id(variable) in self._in_last_step and id(variable) in self.usage.current:
                raise _missing(entry.name, variable)
        self.now_common(self._alive())
        self._registry.reset_compression()
        # The gradients that were accumulated for skipped steps belong to no update any more.
        self.drop_accumulated()

    def replace(self, values: dict[VariableKey, np.ndarray]) -> None:
        """Overwrites only the given variables."""
        chosen = [v for v in self._alive() if self._entry(v).key in values]
        vars_lib.assign(chosen, [values[self._entry(v).key] for v in chosen])
        self.now_common(chosen)
        self._registry.reset_compression()

    def accumulators(self, of_last_step: bool) -> list[tf.Variable]:
        """Returns the variables that accumulate only this worker's gradients."""
        own = (v for v in self._registry.alive() if id(v) in self._in_last_step or not of_last_step)
        return [v for v in own if vars_lib.is_accumulator(v) and not self._accumulates_sums]

    def drop_accumulated(self, of_last_step: bool = False) -> None:
        own = self.accumulators(of_last_step)
        vars_lib.assign(own, [np.zeros(v.shape) for v in own])

    def read_by_key(self) -> dict[VariableKey, np.ndarray]:
        return {self._entry(v).key: vars_lib.read([v])[0] for v in self._alive()}

    def assign_by_key(self, values: dict[VariableKey, np.ndarray]) -> None:
        self.assign([values.get(entry.key) for entry in self._common])

    def last_common(self, variable: tf.Variable) -> np.ndarray:
        """Returns the last value of a sum that was the same on all workers."""
        value = self._entry(variable).common_sum
        return np.zeros(variable.shape) if value is None else value

    def now_common(self, variables: Sequence[tf.Variable]) -> None:
        """Records that all workers have the same values of these variables."""
        for variable in variables:
            self._entry(variable).assignments = _assignments(variable)
            if variable.aggregation is tf.VariableAggregation.SUM:
                (value,) = vars_lib.read([variable])
                self._entry(variable).common_sum, variable.total = value.astype(np.float64), None

    def count_assignments(self) -> int:
        """Returns how often the script has assigned trainable weights outside of a graph."""
        return sum(_assignments(v) for v in self._alive() if v.trainable)

    def assigned(self) -> list[VariableKey]:
        """Returns the variables that the script may have assigned since `take_assigned`."""
        return [
            self._entry(v).key
            for v in self._alive()
            if _assignments(v) != self._entry(v).assignments
            or getattr(v, "is_assigned_by_graph", False)
        ]

    def take_assigned(self) -> list[VariableKey]:
        assigned = self.assigned()
        for variable in self._alive():
            self._entry(variable).assignments = _assignments(variable)
        return assigned

    def has_nan(self) -> bool:
        """Returns whether a variable of the latest step contains NaN."""
        used = (v for v in self._alive() if v.dtype.is_floating and id(v) in self._in_last_step)
        return any(np.isnan(vars_lib.read([variable])[0]).any() for variable in used)

    def fingerprints(self, leave_out: set[int]) -> list[tuple[VariableKey, int]]:
        """Returns a hash of each synchronized variable whose `id` is not in `leave_out`."""
        compared = (v for v in self._alive() if id(v) not in leave_out)
        return [(self._entry(v).key, vars_lib.fingerprint(v)) for v in compared]


def _common_value(variable: tf.Variable) -> np.ndarray:
    """A summed weight holds only this worker's increments since the last reduction."""
    return vars_lib.read([variable])[0] if variable.total is None else variable.total.value


def _assignments(variable: tf.Variable) -> int:
    return getattr(variable, "assigned", 0)


def _missing(name: str, variable: tf.Variable) -> ModelMismatchError:
    return ModelMismatchError(
        f"Cannot restore from a peer: its training state lacks the variable {name} "
        f"({variable.dtype.name}, shape {variable.shape.as_list()}). Build the same model and use "
        "the same optimizer on every worker. If the peers have completed this custom loop and "
        "dropped its model, use `tf_syncdist.ResumableLoop`, whose result the job keeps."
    )


def optimizer_variables(site: TracedStep) -> list[tf.Variable]:
    older = [v for optimizer in site.older_optimizers for v in variables_of(optimizer)]
    return [v.value for optimizer in site.all_optimizers for v in optimizer.variables] + older
