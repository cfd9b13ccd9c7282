"""The methods with which a script sends values between workers, or waits for them."""

import contextlib
import math
import numbers
import os
import sys
from typing import Any

import tensorflow as tf

from tf_syncdist.errors import CollectiveError
from tf_syncdist.worker.script_collectives import ScriptCollectives, copy_of
from tf_syncdist.worker.worker import Worker


class CollectiveMethods:
    """Methods of all strategies that every worker must call, in the same order.

    They wait for all workers that are in the job, including backup workers. A restarted worker gets
    the results of the calls that it repeats. See docs/scripts.md.
    """

    _worker: Worker

    def broadcast(self, value: Any = None, *, timeout_seconds: float | None = None) -> Any:
        """Sends the chief's value to all workers.

        Args:
            value: Numbers, strings, bytes, arrays or `None`, nested in lists, tuples and dicts.
                It is ignored on all workers but the chief.
            timeout_seconds: How long to wait for the other workers. Defaults to the strategy's.

        Returns:
            On every worker, a copy of the chief's value. Tensors become NumPy arrays.

        Raises:
            TypeError: If `value` contains any other type.
            CollectiveError: If the workers' calls do not match, or if the chief is lost.
        """
        peers = self._peers("broadcast", timeout_seconds)
        return peers.broadcast(value, _caller(), timeout_seconds) if peers else copy_of(value)

    def all_gather(self, value: Any, *, timeout_seconds: float | None = None) -> list[Any]:
        """Collects one value from each worker.

        Args:
            value: As for `broadcast`. Types and shapes may differ between workers.
            timeout_seconds: How long to wait for the other workers. Defaults to the strategy's.

        Returns:
            On every worker, a list of the values in the order of the workers. The call waits for
            lost workers. A strategy with `elastic` or `skip_lost_examples` leaves them out instead,
            with a warning.

        Raises:
            TypeError: If `value` cannot be sent.
            CollectiveError: If the workers' calls do not match, or if a worker has failed and is
                not restarted.
            WaitTimeoutError: If a lost worker does not return in time.
        """
        peers = self._peers("all_gather", timeout_seconds)
        return peers.all_gather(value, _caller(), timeout_seconds) if peers else [copy_of(value)]

    def barrier(self, *, timeout_seconds: float | None = None) -> None:
        """Waits until every worker has reached this call, or has been lost.

        Args:
            timeout_seconds: How long to wait for the other workers. Defaults to the strategy's.

        Raises:
            CollectiveError: If the workers' calls do not match.
        """
        if peers := self._peers("barrier", timeout_seconds):
            peers.barrier(_caller(), timeout_seconds)

    def chief_first(
        self, *, timeout_seconds: float | None = None
    ) -> contextlib.AbstractContextManager[None]:
        """Returns a context that the other workers enter only after the chief has left it.

        Use it to download or preprocess data once. If the chief is lost, the next worker does so.

        Args:
            timeout_seconds: How long to wait for the chief. Defaults to the strategy's.

        Raises:
            CollectiveError: If the workers' calls do not match, or the block fails on the chief.
        """
        peers = self._peers("chief_first", timeout_seconds)
        return peers.chief_first(_caller(), timeout_seconds) if peers else contextlib.nullcontext()

    def _peers(self, method: str, timeout_seconds: Any) -> ScriptCollectives | None:
        """Checks that a method may be called now; returns `None` if this is the only worker."""
        is_positive = (
            isinstance(timeout_seconds, numbers.Real) and 0 < float(timeout_seconds) < math.inf
        )
        if not (timeout_seconds is None or is_positive):
            raise ValueError(
                "`timeout_seconds` must be a positive, finite number. Received: "
                f"timeout_seconds={timeout_seconds!r}. Omit it to use the strategy's timeout."
            )
        is_in_step = tf.distribute.has_strategy() and not tf.distribute.in_cross_replica_context()
        if is_in_step or not tf.executing_eagerly():
            raise CollectiveError(
                f"`strategy.{method}` cannot be called in a `tf.function` or a training step. Call "
                "it between steps. Within a step, use `tf_syncdist.gather_batch` or the replica "
                "context's `all_reduce`."
            )
        if self._worker.member is None:
            return None
        if not self._worker.is_open:
            raise CollectiveError(
                f"`strategy.{method}` was called after this worker had left the job. Call it "
                "before `strategy.close()`, and before creating another strategy."
            )
        return self._worker.script_collectives


def _caller() -> str:
    """Returns the file and line from which the script has called a method."""
    frame = sys._getframe(2)
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
