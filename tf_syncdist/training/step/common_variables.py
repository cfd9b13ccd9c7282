"""The variables that workers hold alike: which are common already, and which a site adds."""

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tf_syncdist.training.runtime.variable_usage import VariableUsage
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals import variables as vars_lib
from tf_syncdist.training.tf_internals.variables import Spec, VariableRegistry, variables_of


class CommonState:
    """The variables that a worker has in common with the others, and those that are to be.

    The new ones are what `unsynchronized` returned last, until `commit` makes them common.

    Args:
        accumulates_sums: Whether optimizers accumulate the gradients of all workers, not their own.
    """

    def __init__(self, registry: VariableRegistry, accumulates_sums: bool = False) -> None:
        self._accumulates_sums = accumulates_sums
        self._registry = registry
        self.usage = VariableUsage()
        self._common: list[tf.Variable] = []
        self._names: dict[int, str] = {}
        # Those of common variables that another worker calls otherwise.
        self._given_names: dict[int, str] = {}
        self._new: list[tf.Variable] = []
        # Of variables that are the sum of what workers add: what was common, by the identity.
        self._last_common: dict[int, np.ndarray] = {}
        self._restored: set[int] = set()

    def keep_own(self, restored: Sequence[tf.Variable]) -> None:
        """Exempts variables that this worker has restored itself from `assign_new`."""
        self._restored = {id(variable) for variable in restored}

    def unsynchronized(self, site: TracedStep) -> list[Spec]:
        for optimizer, _ in site.updates:
            for variable in (*optimizer.variables, *adapter.trained_by(optimizer)):
                # Keras' names of its own, such as "sequential/dense/kernel".
                self._names[id(variable.value)] = variable.path
        self._names |= self._given_names
        candidates = self._registry.containers(site.variables)
        known = {id(v) for v in self._common}
        chosen = vars_lib.synchronized(candidates, self._accumulates_sums)
        self._new = [v for v in chosen if id(v) not in known]
        return vars_lib.specs(self._new, self._names)

    def read_new(self) -> list[np.ndarray]:
        return vars_lib.read(self._new)

    def assign_new(self, values: Sequence[np.ndarray | None]) -> None:
        """Takes over another worker's values, but for those that are `None`."""
        for variable, value in zip(self._new, values, strict=True):
            if value is not None and id(variable) not in self._restored:
                vars_lib.assign([variable], [value])

    def rename_new(self, names: Sequence[str]) -> None:
        """Takes over another worker's names of the new variables."""
        self._given_names |= {id(v): name for v, name in zip(self._new, names, strict=True)}
        self._names |= self._given_names

    def commit(self) -> None:
        self._common += self._new
        self.now_common(self._new)
        self._new = []

    def specs(self) -> list[Spec]:
        return vars_lib.specs(self._common, self._names)

    def record_step(self, traced_step: TracedStep) -> None:
        self.usage.record(traced_step.used)

    def last_fits(self) -> list[int]:
        return [self.usage.last_fit(id(variable)) for variable in self._common]

    def read(self) -> list[np.ndarray]:
        return vars_lib.read(self._common)

    def assign(self, values: Sequence[np.ndarray | None]) -> None:
        for variable, value in zip(self._common, values, strict=True):
            if value is not None:
                vars_lib.assign([variable], [value])
        self.now_common(self._common)
        self._registry.reset_compression()
        if self._accumulates_sums:
            return
        # What was accumulated for runs that are skipped belongs to no update any more.
        accumulators = [v for v in self._registry.alive() if vars_lib.is_accumulator(v)]
        vars_lib.assign(accumulators, [np.zeros(v.shape) for v in accumulators])

    def last_common(self, variable: tf.Variable) -> np.ndarray:
        """Returns what a variable that workers add to was when all held it alike."""
        return self._last_common.get(id(variable), np.zeros(variable.shape))

    def now_common(self, variables: Sequence[tf.Variable]) -> None:
        """Remembers variables that all workers hold alike now, if they are sums."""
        for variable in variables:
            if variable.aggregation is tf.VariableAggregation.SUM:
                (value,) = vars_lib.read([variable])
                self._last_common[id(variable)] = value.astype(np.float64)

    def count_assignments(self) -> int:
        """Returns how often the script has assigned trainable weights outside of a graph."""
        return sum(getattr(v, "assigned", 0) for v in self._common if v.trainable)

    def fingerprints(self, leave_out: set[int]) -> list[tuple[str, int]]:
        """Returns names and 64 bits of all common variables but those with these identities."""
        # Workers pair variables of the same name by position. The most recently used come first,
        # because a restarted worker has only those.
        ordered = sorted(self._common, key=lambda variable: -self.usage.last_fit(id(variable)))
        specs = vars_lib.specs(ordered, self._names)
        return [
            (name, vars_lib.fingerprint(variable))
            for variable, (name, _, _) in zip(ordered, specs, strict=True)
            if id(variable) not in leave_out
        ]


def optimizer_variables(site: TracedStep) -> list[tf.Variable]:
    older = [v for optimizer in site.older_optimizers for v in variables_of(optimizer)]
    return [v.value for optimizer, _ in site.updates for v in optimizer.variables] + older
