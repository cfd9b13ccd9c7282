"""Rejects calls that cannot work in a job, and replaces TensorFlow's errors by their causes."""

import contextlib
import re
import signal
from collections.abc import Iterator

import keras
import tensorflow as tf

from tf_syncdist.cluster.interrupts import exit_status
from tf_syncdist.errors import SyncDistError
from tf_syncdist.keras_hooks import building
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.loss_weighting import doubts
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.tf_internals import graph_adapter
from tf_syncdist.tf_internals.variables import variables_in_training
from tf_syncdist.worker.fatal_errors import cause_of
from tf_syncdist.worker.worker import Worker

# If two processes write one `cache(filename)`, one finds the other's lockfile or misses a shard.
_CACHE_CONFLICT = re.compile(r"lockfile|[Ee]xisting cache files|\.data-\d+-of-\d+")


def check_can_train(worker: Worker, model: keras.Model) -> None:
    if not isinstance(model, keras.Model) and getattr(model, "jit_compile", None) is True:
        raise ValueError(
            "`jit_compile` must be False or None for a legacy Keras model, because the gradient "
            "all-reduce calls Python code, which XLA cannot compile. Received: jit_compile=True. "
            "Use `model.compile(..., jit_compile=False)`."
        )
    if worker.member is not None and (received := worker.member.interrupted) is not None:
        raise SyncDistError(
            f"This worker cannot train because it was interrupted by {received.name} "
            "and has left the job. Restart the script to continue training; evaluate, predict "
            "and save still work."
        )
    # TensorFlow's own error for variables of two strategies does not mention the scope.
    for variable, name in variables_in_training(model):
        worker.registry.check(variable, name)


@contextlib.contextmanager
def explaining(worker: Worker, call: KerasCall) -> Iterator[None]:
    """Returns a context that re-raises the interrupt or job error behind a TensorFlow error."""
    member = worker.member
    assert member is not None
    earlier_signal = member.interrupted
    try:
        yield
    except BaseException as error:
        member.failure = cause_of(worker.controller.error or error) if call.trains else None
        received = None if earlier_signal else member.interrupted
        if received is not None and isinstance(error, Exception):
            if received is signal.SIGINT:
                raise KeyboardInterrupt from None
            raise SystemExit(exit_status(received)) from None
        if isinstance(error, tf.errors.OpError):
            _check_cache_conflict(error)
            if worker.controller.error is not None:
                raise worker.controller.error from None
        raise
    member.failure = None


def _check_cache_conflict(error: tf.errors.OpError) -> None:
    if "IteratorGetNext" in str(error) and _CACHE_CONFLICT.search(str(error)):
        raise ValueError(
            "Each worker needs its own dataset cache file. Received: a dataset whose "
            "`cache(filename)` is being written by another worker or iterator. Use "
            '`cache(f"{filename}-{strategy.worker_index}")`, or `cache()` to cache in memory.'
        ) from error


@contextlib.contextmanager
def explaining_memory(call: KerasCall) -> Iterator[None]:
    """Returns a context that adds the remedies if an undivided batch does not fit into memory."""
    try:
        yield
    except tf.errors.ResourceExhaustedError as error:
        if call.is_undivided:
            graph_adapter.set_message(error, f"{error.message}\n{doubts.out_of_memory(call.doubt)}")
        raise


@contextlib.contextmanager
def explaining_batch_size(tracer: StepTracer, call: KerasCall) -> Iterator[None]:
    """Returns a context that explains a shape error if it comes from dividing the batch."""
    try:
        yield
    except (ValueError, TypeError, IndexError, tf.errors.InvalidArgumentError) as error:
        own, whole = call.replica_batch_size(tracer.replicas_in_update), call.global_batch_size
        if (failed := call.failed_batch_size) and failed < 2 * int(tracer.replicas_in_update):
            # A short last batch can leave a worker one example, whatever the usual size is.
            own, whole = 1, failed
        is_divided = call.batch_spec is not None and not call.is_undivided
        if not (is_divided and own and whole) or isinstance(error, SyncDistError):
            raise
        found = building.batch_size_error(tracer, call.model, call.batch_spec, own, whole)
        if found is None:
            raise
        raise found from error
