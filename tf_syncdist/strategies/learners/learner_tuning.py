"""Chooses the number of learners (local model replicas) per device before `fit` starts.

Workers measure their throughput concurrently, then make the same choice from all measurements. The
service keeps the measurements for workers that join later.
"""

import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.data import iterators
from tf_syncdist.data.input_plan import Reading
from tf_syncdist.data.learner_input import learner_batches
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.mixing import tuning
from tf_syncdist.strategies.learners.learners import LearnerTracer
from tf_syncdist.tf_internals import devices, layer_adapter, variable_adapter
from tf_syncdist.tf_internals import variables as vars_lib
from tf_syncdist.tf_internals.lifted_functions import Lifted
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.membership import say

# A measurement is the median over this many windows of this minimum duration.
_WINDOWS, _WINDOW_SECONDS = 5, 0.04

_THROUGHPUT = Collective("throughput of learners", pinned=1)
# Upper bound on learners, far above any useful number; each one takes memory.
_MOST = 32


def tune(
    runs: LearnerTracer,
    call: KerasCall,
    dataset: tf.data.Dataset,
    session: Session | None,
    lifted: Lifted,
) -> tf.data.Dataset:
    """Chooses the number of local model replicas by measuring throughput, and logs the trials.

    It trains repeatedly on one batch of the input, if there is one, while it adds learners. It then
    restores all variables. No weights are sent meanwhile. Returns the dataset to train with.
    """
    strategy, learners, model = runs.strategy, runs.learners, call.model
    batch = call.first_batch
    if batch is None and call.batch_size is not None:  # Keras makes batches of arrays.
        batch = next(iter(dataset.take(1)), None)
    elif batch is None and int(dataset.cardinality()) != tf.data.UNKNOWN_CARDINALITY:
        batch, dataset = call.peek(dataset)
    # A late worker adopts the job's choice.
    is_late = session is not None and session.wait_started().in_progress
    try:
        rates = [] if is_late or batch is None else _tried(runs, model, batch)
        if session is not None:
            rates = tuning.common(_gathered(session, rates))
    finally:
        runs.tried = None
        # Drop the trial traces: they keep the trial learners' variables alive, and do not
        # communicate with other workers.
        model.train_function = None
        lifted.clear()
        learners.forget()
        learners.per_device = 1
    learners.per_device = chosen = tuning.chosen(rates, _MOST) or max(len(rates), 1)
    tells = strategy.is_chief and not is_late
    if tells and rates:
        say("learners per device\n" + tuning.table(rates, chosen))
        if devices.cuts_operations():
            say(
                "TensorFlow runs each operation on several cores, so the learners compete for "
                f"them; also try the environment variable {devices.INTRAOP_THREADS}=1"
            )
    elif tells:
        say(
            "learners_per_device='auto' uses 1 learner, because input of unknown length is not "
            "read twice to measure throughput; pass an integer to use more"
        )
    return dataset


def _gathered(session: Session, mine: list[float]) -> list[list[float]]:
    """Returns the throughput measurements of all workers that have any."""
    rates = session.collectives.all_gather(_THROUGHPUT.at(0), mine).values
    return [row for row in rates.values() if row]


def _tried(runs: LearnerTracer, model: keras.Model, batch: Any) -> list[float]:
    """Returns examples per second with 1, 2, ... learners on a device."""
    layer_adapter.build(model, batch)
    model.train_function = None
    model.make_train_function()
    shape = tf.nest.flatten(batch)[0].shape
    size = int(shape[0]) if shape.rank else 1
    runs.tried, learners = {}, runs.learners
    # Tracing creates the variables without training. A central model needs two learners.
    learners.per_device = 2
    batches = variable_adapter.per_replica([batch] * learners.count)
    run = tf.function(runs.strategy.run, autograph=False)
    with contextlib.suppress(tf.errors.ResourceExhaustedError):
        run.get_concrete_function(model.train_step, (batches,))
    learners.forget()
    rates: list[float] = []
    variables = runs.registry.alive()
    before = vars_lib.read(variables)
    try:
        while tuning.chosen(rates, _MOST) is None:
            learners.per_device = len(rates) + 1
            rate = _runs_per_second(model, batch, learners.count)
            rates.append(rate * learners.count * size)
    except tf.errors.ResourceExhaustedError:
        # There is no memory for one more.
        if not rates:
            raise
    finally:
        vars_lib.assign(variables, before)
        runs.lone_steps.reset()
    return rates


def _same_again(batch: Any, learners: int, by_steps: bool) -> Iterator:
    """Returns an iterator that repeats one batch for all local model replicas, as a benchmark."""
    mine = learner_batches(tf.data.Dataset.from_tensors(batch).repeat(), learners)
    reading = Reading(is_for_fit=by_steps, parts=learners, part_size=mine.size)
    return iter(iterators.WorkerDataset(mine.dataset, reading))


def _runs_per_second(
    model: keras.Model, batch: Any, learners: int, clock: Callable[[], float] = time.perf_counter
) -> float:
    steps = model.steps_per_execution
    iterator = _same_again(batch, learners, by_steps=steps == 1)
    for _ in range(2):
        model.train_function(iterator)
    rates = []
    for _ in range(_WINDOWS):
        begin, count = clock(), 0
        while (seconds := clock() - begin) < _WINDOW_SECONDS:
            model.train_function(iterator)
            count += steps
        rates.append(count / seconds)
    return float(np.median(rates))
