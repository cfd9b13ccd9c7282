"""The input of a worker whose share of the batch may change at any step.

The pipeline reads ahead by an unknown number of batches, so it cannot wait for the shares of their
steps. It prepares the rows for the shares that it expects, and passes on the raw examples of the
whole batch. If a step has other shares, its rows are prepared from those.
"""

import functools
from collections.abc import Callable
from typing import Any, Protocol

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import fingerprints, rows, tally
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.elements import after
from tf_syncdist.data.batches.fingerprints import Probe
from tf_syncdist.data.batches.rows import ExpectedPart, Part
from tf_syncdist.data.division import divider
from tf_syncdist.data.division.deferral import map_own
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.division.streams import CallSite, RandomStreams
from tf_syncdist.data.elastic_batches import preparer_of
from tf_syncdist.data.shares.shares import Shares
from tf_syncdist.tf_internals import input_adapter, variable_adapter

_PREFETCHED_BATCHES = 2


class ShareSource(Protocol):
    """Knows the shares of a worker's steps."""

    def begin_step(self) -> Shares | None:
        """Returns the shares of the next step; `None` if that step needs no input."""

    def expected(self) -> Shares | None:
        """The same for the steps whose input is being prepared now, as far as they are known."""


class ScheduledRows:
    """Selects this worker's rows of one input.

    Args:
        rules: The pipeline, and what may be deferred in it.
        streams: Provides this worker's random numbers.
        assignment: This worker's index, and the number of workers.
        devices: The number of this worker's devices.

    Attributes:
        source: Must be set before the first step.
    """

    source: ShareSource

    def __init__(
        self, rules: Rules, streams: RandomStreams, assignment: Assignment, devices: int
    ) -> None:
        self._rules, self._assignment, self._devices = rules, assignment, devices
        self._preparer = preparer_of(rules, streams, rules.dataset, has_any_source=True)
        self._raw = rules.dataset if self._preparer is None else self._preparer.source
        self._expected = self._portion(())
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
            return ExpectedPart(self._part(raw, number, portion, CallSite.OWN_ROWS), raw, portion)

        numbered = (self._raw.repeat() if repeats else self._raw).enumerate()
        parts = map_own(numbered, prepare_expected, None, preparer.functions if preparer else ())
        return parts.prefetch(_PREFETCHED_BATCHES) if preparer else parts

    def select(self, element: ExpectedPart) -> Part:
        """Returns this worker's part of the next step, given the pipeline's element for it."""
        shares = self.source.begin_step()
        if (expected := self._portion(self.source.expected())) != self._expected:
            self._expected = expected
            self._variable.assign(expected)
        if shares is None:
            # Another size would need a trace of its own.
            part = self._last or element.part
        elif (portion := self._portion(shares)) == element.portion.numpy().tolist():
            part = element.part
        else:
            number = variable_adapter.select_replica(0, element.part.number)
            raw = input_adapter.to_flat_tensors(self._raw.element_spec, element.raw)
            with tf.device("/CPU:0"):
                part = self._prepare_again(raw, number, tf.constant(portion, tf.int64))
        self._last = part
        return part

    def _portion(self, shares: Shares | None) -> list[int]:
        """Returns the sum of the shares before this worker's, its own, and the sum of all."""
        worker = self._assignment.worker
        if shares is None or (shares and not shares[worker]):
            return [0, 0, 1]
        shares = shares or (1,) * self._assignment.num_workers
        return [sum(shares[:worker]), shares[worker], sum(shares)]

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

    @functools.cached_property
    def _prepare_again(self) -> Callable[..., Part]:
        spec = self._raw.element_spec

        def prepare(raw: list[tf.Tensor], number: tf.Tensor, portion: tf.Tensor) -> Any:
            batch = input_adapter.from_flat_tensors(spec, raw)
            part = self._part(batch, number, portion, CallSite.IN_STEP)
            return part if self._devices == 1 else rows.for_devices(part, self._devices)

        numbers = [tf.TensorSpec(shape, tf.int64) for shape in ([], [3])]
        signature = [input_adapter.flat_tensor_specs(spec), *numbers]
        function: Callable[..., Part] = tf.function(prepare, signature, autograph=False)
        return function
