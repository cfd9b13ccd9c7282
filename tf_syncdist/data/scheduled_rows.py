"""A pipeline that follows automatic shares, so that a change keeps its prefetching."""

import functools
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import fingerprints, rows, tally
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.elements import after
from tf_syncdist.data.batches.fingerprints import Probe
from tf_syncdist.data.batches.rows import ExpectedPart, Part
from tf_syncdist.data.division import divider
from tf_syncdist.data.division.deferral import map_own, unwrap, wrap
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.division.streams import CallSite, RandomStreams
from tf_syncdist.data.elastic_batches import preparer_of
from tf_syncdist.data.step_rows import StepRows
from tf_syncdist.tf_internals import input_adapter, variable_adapter

_PREFETCHED_BATCHES = 2


class ScheduledRows(StepRows):
    """Selects this worker's rows of an input whose pipeline follows the expected shares.

    Args:
        rules: The pipeline, and what may be deferred in it.
        streams: Provides this worker's random numbers.
        assignment: This worker's index, and the number of workers.
        devices: The number of this worker's devices.
    """

    def __init__(
        self, rules: Rules, streams: RandomStreams, assignment: Assignment, devices: int
    ) -> None:
        super().__init__(self._from_raw, assignment._replace(shares=()), devices)
        self._rules = rules
        self._preparer = preparer_of(rules, streams, rules.dataset, has_any_source=True)
        self._raw = rules.dataset if self._preparer is None else self._preparer.source
        # On a GPU, each read by the pipeline would wait for the running step.
        with tf.init_scope(), tf.device("/CPU:0"):
            self._variable = variable_adapter.plain_variable(
                np.array(self._expected, np.int64), trainable=False
            )
        self._last: Part | None = None

    def dataset(self, probe: Probe, repeats: bool) -> tf.data.Dataset:
        """Returns an `ExpectedPart` for each global batch, and with `repeats` for each pass."""
        rows.check_static_rows(input_adapter.zipped(self._rules.dataset))
        preparer = self._preparer

        def prepare_expected(numbered: tuple) -> ExpectedPart:
            number, raw = numbered
            portion = after(self._variable.read_value(), self._check(probe, number, raw))
            part = self._part(raw, number, portion, CallSite.OWN_ROWS)
            return ExpectedPart(part._replace(raw=wrap(self._raw.element_spec, raw)), portion)

        numbered = (self._raw.repeat() if repeats else self._raw).enumerate()
        parts = map_own(numbered, prepare_expected, None, preparer.functions if preparer else ())
        return parts.prefetch(_PREFETCHED_BATCHES) if preparer else parts

    def select(self, element: ExpectedPart) -> Part:
        part, shares = element.part._replace(raw=None), self.source.begin_step()
        if (expected := self._portion(self.source.expected())) != self._expected:
            self._expected = expected
            self._variable.assign(expected)
        prepared = element.portion.numpy().tolist()
        self.part_for = functools.partial(self._part_for, part, element.part.raw, prepared)
        # Another size would need a trace of its own.
        worker = self._assignment.worker
        self._last = (self._last or part) if shares is None else self.part_for(shares, worker)
        return self._last

    def _check(self, probe: Probe, number: tf.Tensor, raw: Any) -> tf.Tensor:
        if self._preparer is not None and self._preparer.examples.stages:
            examples = tf.data.Dataset.from_tensor_slices(raw)
            return probe(number, *divider.samplers(examples, self._preparer.examples))
        rows.assert_equal_rows(raw, input_adapter.zipped(self._raw))
        is_random = (
            self._preparer.examples.is_random
            if self._preparer
            else self._rules.unshared_leaves(self._raw)
        )
        sampler = functools.partial(fingerprints.shared_tensors, raw, is_random)
        return probe(number, sampler, hasher=functools.partial(tally.hashes_of_batch, raw))

    def _part(self, raw: Any, number: tf.Tensor, portion: tf.Tensor, site: CallSite) -> Part:
        part = rows.portion_of(raw, portion, number)
        if self._preparer is None:
            return part
        batch = self._preparer.prepare(part.batch, site)
        specs = rows.with_static_size(self._preparer.spec, None)
        shaped = tf.nest.map_structure(lambda t, spec: tf.ensure_shape(t, spec.shape), batch, specs)
        return part._replace(batch=shaped)

    def _from_raw(self, raw: tf.Tensor, number: tf.Tensor, portion: tf.Tensor) -> Part:
        return self._part(unwrap(self._raw.element_spec, raw), number, portion, CallSite.IN_STEP)
