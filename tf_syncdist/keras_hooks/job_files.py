"""Lets a restarted worker ignore the files that were added after its job had listed them.

The worker narrows its lists to a peer's, and uses the result only if its whole pipeline then equals
that peer's. In any other case, the coordinator refuses the worker; see `late_workers.py`.
"""

import concurrent.futures
import functools
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints import pipeline_graphs
from tf_syncdist.data.order.input_order import key_of_fit
from tf_syncdist.hashing import stable_hash
from tf_syncdist.keras_hooks import file_lists
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.transport.collectives import value_trees
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.membership import say

_FILES = "files"


def use_files_of_job(call: KerasCall, session: Session, fit: int) -> bool:
    """Returns whether the input of `call` was narrowed, and offers its files to later workers."""
    data = call.data
    if not (isinstance(data, tf.data.Dataset) and file_lists.lists_of_files(data)):
        return False
    is_narrowed = session.wait_started().in_progress and _narrow(call, session, fit)
    offer(call, session, fit, _FILES, _describe)
    return is_narrowed


def offer(
    call: KerasCall, session: Session, fit: int, topic: str, describe: Callable[[KerasCall], Any]
) -> None:
    """Lets later workers `fetch` a description of the input, which is computed on request."""

    def serialized() -> bytes:
        return b"".join(value_trees.to_buffers(describe(call)))

    @functools.cache
    def description() -> concurrent.futures.Future[bytes]:
        # The thread that receives the request must not wait.
        pool = concurrent.futures.ThreadPoolExecutor(1)
        future = pool.submit(serialized)
        pool.shutdown(wait=False)
        return future

    def read(_: int) -> tuple[bytes, bool]:
        future = description()
        if not future.done():
            return b"", True
        return b"" if future.exception() else future.result(), False

    call.cleanup.enter_context(session.fit_results.serving(fit, topic, read))


def fetch(session: Session, fit: int, topic: str) -> Any:
    received = session.fit_results.fetch(fit, topic)
    return None if received is None else value_trees.from_buffer(memoryview(received))


def _narrow(call: KerasCall, session: Session, fit: int) -> bool:
    of_job = session.input_reports.outline_of_job(key_of_fit(fit))
    if of_job is None or call.outline.size <= of_job.size:
        return False
    description = fetch(session, fit, _FILES)
    if description is None:
        return False
    digest, hashes = description
    data = file_lists.narrowed(call.data, hashes)
    if data is None or _digest(data, call) != digest:
        return False
    call.replace_data({"x": data})
    say(
        f"worker {session.config.worker} leaves out the files that were added after the job had "
        "started, as the other workers do. To train on them, restart the whole job"
    )
    return True


def _describe(call: KerasCall) -> tuple:
    return _digest(call.data, call), file_lists.name_hashes(call.data)


def _digest(data: tf.data.Dataset, call: KerasCall) -> str:
    return str(stable_hash([pipeline_graphs.outline(data), call.arguments.get("class_weight")]))
