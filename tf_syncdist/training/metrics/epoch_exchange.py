"""Combines metrics and other per-worker state after an epoch, and compares the weights.

One message per worker carries everything that is combined: metrics, and state that training writes
outside of an optimizer, such as the statistics of batch normalization. Fingerprints of the weights
find a worker that has diverged.
"""

import collections
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.errors import ModelMismatchError
from tf_syncdist.propagation.slices import layout_of
from tf_syncdist.propagation.variable_names import unnumbered
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.metrics import combining
from tf_syncdist.training.metrics.combining import Combination, Said
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.step.common_variables import CommonState
from tf_syncdist.training.tf_internals import adapter, variables
from tf_syncdist.training.tf_internals.update_rules import UpdateRule, joint
from tf_syncdist.transport.session.session import Gathered, Session

# Bytes of what is said of a difference.
_MOST_TEXT = 512
# Logs that are longer stay a worker's own.
_MOST_BYTES = 64 * 2**20
_HARDLY = 1e-15


class EpochExchange:
    """Keeps what was exchanged, and exchanges when a metric is read and there were runs since.

    Attributes:
        lacks_callback_state: Whether this worker has rejoined, and its callbacks have no state.
        has_newcomer: Whether any worker reported that in the last exchange.
    """

    def __init__(self, session: Session, state: CommonState, controller: RunController) -> None:
        self.lacks_callback_state = self.has_newcomer = False
        self._session = session
        self._state = state
        self._controller = controller
        self._metrics: dict[int, tf.Variable] = {}
        # What layers and programs keep in training, and which of it is averaged in any case. What
        # recurrent layers keep for each row of a batch stays, as every worker has rows of its own.
        self._kept: dict[int, tf.Variable] = {}
        self._averages: set[int] = set()
        # Of optimizers. A tf.function within a training function is traced once; what it updates is
        # not seen when the function around it is traced again.
        self._owned: dict[int, tf.Variable] = {}
        self._rules: dict[int, UpdateRule] = {}
        # Runs before the last exchange, all and those that this worker has computed, and how many
        # of these were new. And runs before logs were combined.
        self._done = self._computed = self._weight = self._logged = 0
        # Who was in time for the last exchange, and before which runs there was a validation.
        self._present: list[int] = []
        self._validated = 0
        # For every metric variable: the sum over workers, and what this worker held then.
        self._sums: dict[int, tuple[np.ndarray, list[np.ndarray]]] = {}

    def add(
        self,
        used: list[tf.Variable],
        written: list[tf.Variable],
        owned: list[tf.Variable],
        rules: dict[int, UpdateRule],
        averages: list[tf.Variable],
    ) -> None:
        """Adds the variables of a training run; it has `rules` for the first copies of some."""
        self._averages |= {id(v) for v in averages}
        self._owned |= {id(v): v for v in owned}
        for variable in written:
            may_differ = variables.is_kept(variable) or variables.is_recurrent_state(variable)
            if may_differ and id(variable) not in self._owned:
                self._kept[id(variable)] = variable
        for variable in used:
            rule = rules.get(id(adapter.components(variable)[0]))
            if rule is not None:
                self._rules[id(variable)] = joint({rule, self._rules.get(id(variable), rule)})
            if adapter.is_sync_on_read(variable):
                self._metrics[id(variable)] = variable
                combining.prepare_metric(variable, self._rules.get(id(variable)))
                doubt = combining.doubt(variable, self._rules.get(id(variable)))
                if doubt:
                    self._controller.say_once(doubt)

    def synchronize(self, compares: bool = True) -> None:
        """Exchanges now, if there were runs since the last time.

        It `compares` the variables of the workers, which takes too long to be done for each batch.
        """
        self._controller.settle()
        done, computed = self._controller.runs_done
        if done > self._done:
            self._weight, self._done, self._computed = computed - self._computed, done, computed
            self._exchange(compares)
            self._controller.keep_state(compares)

    def agree(self, rates: list[tf.Variable], compares: bool) -> None:
        """Takes over worker 0's learning rates; all workers do so after the same run.

        With `compares`, all other variables are compared, and this worker is mended if it differs.
        """
        if compares:
            self._controller.settle()
        apart = {*self._kept, *map(id, rates)}
        mine = self._state.fingerprints(apart) if compares else []
        own = np.array(variables.read(rates))
        (common,), _, found = self._gather(
            pb.RATES, self._controller.run, [(Combination.ONE, own)], hashes=_named(mine)
        )
        for variable, value, before in zip(rates, common, own, strict=True):
            if value != before:
                variable.assign(value)
        self._compare(mine, found)

    def begin_fit(
        self, fit: int, largest: int, chosen: Sequence[np.ndarray], difference: str
    ) -> list[np.ndarray]:
        """Compares with worker 0 what was trained before, where a fit begins.

        If any worker is about to train otherwise than worker 0, and says so by a `difference`, all
        raise a `ModelMismatchError`. Else they get the largest number that any has given, and what
        worker 0 has as `chosen`.
        """
        self._controller.settle()
        # What worker 0's program has loaded since is for all.
        self._controller.keep_state(False)
        mine = self._state.fingerprints({*self._kept})
        said = [(Combination.LARGEST, np.array(largest)), *((Combination.ONE, c) for c in chosen)]
        common, _, found = self._gather(
            pb.START, 5 * fit + 1, said, hashes=_named(mine), stop=bool(difference)
        )
        if found.stop:
            self._refuse(fit, difference)
        if self._done:
            self._take_over_loaded(fit, self._differing(mine, found), found.reference)
        return common

    def _take_over_loaded(self, fit: int, differing: list[str], reference: int) -> None:
        """Gives worker 0's variables to all if any worker differs, before anybody goes on.

        One that asked for them would miss the first run, and so would its examples. But it has to
        ask if workers know other variables, or are ahead of the others.
        """
        layout = layout_of([spec for one in self._state.specs() for spec in one]) % 2**50
        known = np.array(0.0 if self._controller.is_ahead else layout)
        said = [(Combination.LARGEST, known), (Combination.SMALLEST, known)]
        (most, least), _, found = self._gather(pb.START, 5 * fit + 3, said, stop=bool(differing))
        values = None
        if found.stop and most == least:
            said = [(Combination.ONE, value) for value in self._state.read()]
            values = self._gather(pb.START, 5 * fit + 4, said)[0]
        if differing:
            self._controller.mend(reference, differing, values)

    def _refuse(self, fit: int, difference: str) -> None:
        """Raises on all workers an error that says in what one of them differs."""
        mine = [(Combination.ONE, np.array(difference.encode(), f"S{_MOST_TEXT}"))]
        (told,), *_ = self._gather(pb.START, 5 * fit + 2, mine, weight=bool(difference))
        said = difference or told.item().decode(errors="replace")
        raise ModelMismatchError(
            "Expected every worker to train the same model in the same way. Received: "
            f"{said}. Compare the script, its flags and its data on all machines. If the program "
            "chooses this at random, as a search does, give what chooses the same seed on every "
            "worker. Adapt layers to the same data in the same order."
        )

    def combines(self, variable: tf.Variable) -> bool:
        """Returns whether an exchange combines a variable."""
        is_known = id(variable) in self._metrics or id(variable) in self._kept
        return is_known and not variables.is_recurrent_state(variable)

    def contributions(self, combined: Sequence[tf.Variable]) -> tuple[list[Said], float]:
        """Returns what this worker would contribute to an exchange now, and with which weight."""
        weight = max(self._controller.runs_done[1] - self._computed, 1)
        return [self._said(variable, _values(variable)) for variable in combined], weight

    @property
    def present(self) -> Sequence[int]:
        """The workers that took part in the last exchange."""
        return self._present

    def forget_steps(self) -> None:
        """Treats all steps so far as exchanged, after a failed `fit`."""
        self._done, self._computed = self._controller.runs_done
        self._logged = self._validated = self._done
        self._controller.take_trained()
        self._sums.clear()

    def forget_sums(self) -> None:
        """A training run or an evaluation begins: metrics are this worker's own again."""
        self._sums.clear()

    def read(self, variable: tf.Variable, may_exchange: bool) -> tf.Tensor | None:
        """Returns a metric variable's value over all workers; `None` for this worker's own.

        There may be no exchange during an evaluation.
        """
        if may_exchange and id(variable) in self._metrics:
            self.synchronize()
        found = self._sums.get(id(variable))
        if found is None:
            return None
        total, held = found
        # A variable that was reset or updated since is this worker's own again.
        if any(not np.array_equal(a, b) for a, b in zip(held, _values(variable), strict=True)):
            return None
        return tf.constant(total, variable.dtype)

    def share_out(self) -> list[int]:
        """Returns the workers that have a part of the validation that begins.

        These are those that were in time for the metrics of the epoch. There are none if nothing
        was trained since the last validation.
        """
        self.synchronize()
        before, self._validated = self._validated, self._done
        return self._present if self._done > before else []

    def combine_parts(
        self, said: Sequence[Said], has_part: bool
    ) -> tuple[list[np.ndarray], Sequence[int]]:
        """Returns what the parts of a validation come to, and the workers that were in time."""
        values, _, found = self._gather(pb.VALIDATION, self._done, said, weight=float(has_part))
        return values, found.contributors

    def hold(self, metrics: Sequence[tf.Variable], values: Sequence[np.ndarray]) -> None:
        """Lets metric variables be read as something else, until they are written."""
        for variable, value in zip(metrics, values, strict=True):
            self._sums[id(variable)] = (value, _values(variable))

    def _exchange(self, compares: bool) -> None:
        # Workers that have come later know nothing of models that were trained before.
        trained = self._controller.take_trained()
        metrics, kept = (
            [v for key, v in known.items() if trained is None or key in trained]
            for known in (self._metrics, self._kept)
        )
        kept = [v for v in kept if not variables.is_recurrent_state(v)]
        every = [*metrics, *kept]
        held = [_values(v) for v in every]
        said = [self._said(v, copies) for v, copies in zip(every, held, strict=True)]
        names = [
            (unnumbered(v.name), v.shape.as_list(), combination.name)
            for v, (combination, _) in zip(every, said, strict=True)
        ]
        prints = self._state.fingerprints({*self._kept}) if compares else []
        common, weights, found = self._gather(
            pb.METRICS,
            self._done,
            said,
            names,
            self._weight,
            hashes=_named(prints),
            stop=self.lacks_callback_state,
        )
        self.has_newcomer = found.stop
        self._compare(prints, found)
        self._present = sorted(found.contributors)
        for place, variable in enumerate(metrics):
            if said[place][0] is Combination.SUM:
                common[place] = common[place] + variable.start
        values = [c.astype(copies[0].dtype) for c, copies in zip(common, held, strict=True)]
        for variable, value, copies in zip(metrics, values, held, strict=False):
            self._sums[id(variable)] = (value, copies)
        if weights and not self._controller.is_ahead:
            variables.assign(kept, values[len(metrics) :])
            self._state.now_common(kept)

    def _said(self, variable: tf.Variable, copies: list[np.ndarray]) -> Said:
        """Returns what this worker says of a variable, of which its replicas have copies."""
        rule = self._rules.get(id(variable))
        if id(variable) in self._metrics:
            combination = combining.of_metric(variable, rule)
        elif id(variable) in self._averages:
            combination = Combination.MEAN
        else:
            combination = combining.of_state(variable, rule)
        if combination is Combination.INCREASES:
            last = self._state.last_common(variable)
            return combination, np.array([last, copies[0]], np.float64)
        if combination is Combination.ONE:
            return combination, copies[0]
        value = combining.over_replicas(combination, copies)
        # Every worker's sum began with the same value, which counts once.
        return combination, value - variable.start if combination is Combination.SUM else value

    def combined(self, logs: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the logs of an epoch's last run, but for metrics, as they are on every worker.

        Single numbers with a fraction are averaged, weighted by the examples that each worker has
        computed. Anything else, such as integers and arrays, is one worker's: worker 0's if that is
        in time. All workers have to ask, with the same keys.
        """
        self.synchronize()
        if not logs or self._logged == self._done:
            return dict(logs)  # Nothing was trained.
        self._logged = self._done
        tensors = {key: t for key in sorted(logs) if (t := _tensor(logs[key])) is not None}
        data = {
            key: tf.io.serialize_tensor(t).numpy()
            for key, t in tensors.items()
            if t.shape.rank != 0 or not t.dtype.is_floating
        }
        said = [
            # How long it is has to be known first.
            (Combination.ONE, np.array(len(data[key])))
            if key in data
            else (Combination.MEAN, np.array(float(t)))
            for key, t in tensors.items()
        ]
        # Who has logs of an earlier run only speaks if nobody else can.
        weight = self._controller.share or _HARDLY * self._weight
        found = self._gather(pb.LOGS, 2 * self._done, said, [*tensors, "", *data], weight)
        common = dict(zip(tensors, found[0], strict=True))
        same = dict(logs) | {key: float(c) for key, c in common.items() if key not in data}
        sizes = [int(common[key]) for key in data]
        if not 0 < sum(sizes) <= _MOST_BYTES:
            return same
        fits = sizes == [len(d) for d in data.values()]
        mine = np.frombuffer(b"".join(data.values()) if fits else bytes(sum(sizes)), np.uint8)
        said = [(Combination.ONE, mine)]
        (text,), givers, _ = self._gather(pb.LOGS, 2 * self._done + 1, said, sizes, fits)
        parts = np.split(text, np.cumsum(sizes)[:-1]) if givers else ()
        for key, part in zip(data, parts, strict=False):
            same[key] = tf.io.parse_tensor(part.tobytes(), tensors[key].dtype).numpy()
        return same

    def _gather(
        self, kind: int, serial: int, *said: Any, **more: Any
    ) -> tuple[list[np.ndarray], float, Gathered]:
        return combining.gather(self._session, kind, serial, self._controller.run, *said, **more)

    def _compare(self, mine: list[tuple[str, int]], found: Gathered) -> None:
        """Mends this worker if it differs from the one whose fingerprints have come."""
        differing = self._differing(mine, found)
        if differing:
            self._controller.mend(found.reference, differing)

    def _differing(self, mine: list[tuple[str, int]], found: Gathered) -> list[str]:
        """Returns the names of variables in which this worker differs from that one."""
        if self._controller.is_ahead or found.reference == self._session.config.worker:
            return []
        own = _named(mine)
        others = dict(zip(found.hashes[::2], found.hashes[1::2], strict=True))
        # A worker that has come later may know fewer variables, or in another order.
        return [
            name
            for (name, value), key in zip(mine, own[::2], strict=True)
            if others.get(key, value) != value
        ]


def _named(prints: list[tuple[str, int]]) -> list[int]:
    """Returns a hash of the name and that of the value, for each variable in turn."""
    seen: collections.Counter[str] = collections.Counter()
    found = []
    for name, value in prints:
        found += [layout_of([name, seen[name]]), value]
        seen[name] += 1
    return found


def _values(variable: tf.Variable) -> list[np.ndarray]:
    return [c.numpy() for c in adapter.components(variable)]


def _tensor(value: Any) -> tf.Tensor | None:
    try:
        return tf.convert_to_tensor(value)
    except (TypeError, ValueError):
        return None
