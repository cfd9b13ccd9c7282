"""Makes all workers read the inputs of a `fit` in the same order."""

import functools
import math

import keras

from tf_syncdist.data.call_input import OrderedPyDataset, Window
from tf_syncdist.data.order.input_order import InputOrder, StoredOrder
from tf_syncdist.data.own_batches import compare_batch, prepare_own_batches
from tf_syncdist.keras_hooks import (
    job_order,
)
from tf_syncdist.keras_hooks.job_files import use_files_of_job
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.strategy_hooks import StrategyHooks
from tf_syncdist.worker.fit_lifecycle import Fit


def compare(hooks: StrategyHooks, call: KerasCall, fit: Fit) -> bool:
    """Adopts the job's files and order; returns whether that leaves out files of this worker."""
    worker, has_narrowed = hooks.worker, False
    if not (call.has_input or call.is_per_worker):
        has_narrowed = use_files_of_job(call, worker.session, fit.number)
        job_order.use_order_of_job(call, worker, fit.number, fit.start.is_late)
    elif call.is_per_worker and not (fit.start.is_late or hooks.is_elastic):
        job_order.check_own_pipelines(call, worker, fit.number)
    return has_narrowed


def fix_order(
    hooks: StrategyHooks, call: KerasCall, fit: Fit, stored: StoredOrder | None
) -> InputOrder:
    """Gives the call its order, and replaces a Python input by one that follows it."""
    worker = hooks.worker
    call.whole_batches = hooks.divides_source and worker.member is not None
    inputs = call.inputs(is_compared=worker.member is not None)
    call.order = order = hooks.order_of(inputs, fit, stored)
    call.input_start.is_resumed = any(order.start or ())
    call.input_start.is_late = fit.start.is_late
    call.cleanup.callback(order.finish)
    if worker.has_rounds:
        order.journal.is_late = fit.start.is_late
        call.cleanup.enter_context(worker.inputs.sharing_random_states(fit.number, order.journal))
    if call.whole_batches:
        prepare_own_batches(call, worker.inputs, order, hooks.pieces)
    if isinstance(call.data, keras.utils.PyDataset) and call.data.num_batches is not None:
        ordered = _ordered(hooks, call, order)
        call.cleanup.enter_context(ordered.loading())
        call.arguments.update(x=ordered, shuffle=False)
    return order


def _ordered(hooks: StrategyHooks, call: KerasCall, order: InputOrder) -> OrderedPyDataset:
    worker, window = hooks.worker, _window(hooks, call)
    order.opens_passes_early = call.fit_input().steps_per_execution > 1
    # A replayed step needs no batch, if each step takes the next one.
    skips = hooks.has_batch_for_each_step and worker.member is not None
    return OrderedPyDataset(
        call.data,
        order.seed,
        shuffles=bool(call.arguments.get("shuffle", True)),
        turns=call.turns,
        window=window,
        is_replayed=worker.controller.replays if skips else None,
        align_random_state=order.begin_python_epoch,
        share_random_state=order.end_python_epoch,
        separate_random_state=order.begin_own_python_epoch,
        compare=functools.partial(compare_batch, worker.inputs, order) if call.turns else None,
    )


def _window(hooks: StrategyHooks, call: KerasCall) -> Window | None:
    """Returns the size of an epoch, if the workers slice each batch and it is not a pass."""
    if call.fit_input().turns or not hooks.setting.is_data_parallel:
        return None
    steps = call.steps_in_epoch
    if not steps or steps >= call.data.num_batches:
        return None
    if hooks.has_batch_for_each_step:
        return Window(steps, steps)
    return Window(steps, math.ceil(steps * hooks.worker.role.num_workers / hooks.pieces))
