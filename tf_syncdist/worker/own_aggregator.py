"""Starts and ends the aggregator that a worker runs as its child process.

A job on one host has no standbys. Once the launcher has given up worker 0, another worker starts an
aggregator at worker 0's address, which recovers the job from the workers' snapshots.
"""

import logging
import os
import threading
from collections.abc import Callable, Collection

from tf_syncdist.cluster import failed_tasks
from tf_syncdist.cluster.job_secrets import is_printed, link_key, status_link
from tf_syncdist.cluster.ports import STATUS_PORT_VARIABLE, STATUS_PROXY_VARIABLE
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.cluster.service_process import ChildAggregator
from tf_syncdist.errors import AggregatorUnreachableError, SyncDistError
from tf_syncdist.transport.connection.scout import Scout
from tf_syncdist.transport.session.session import Session, SessionConfig

# How long a worker waits for its standby before it joins. The standby is usually ready at the same
# time as worker 0's aggregator, for which all workers have to wait.
_STANDBY_SECONDS = 10.0
# How long a worker gets to replace the only aggregator, before the next one tries.
_TURN_SECONDS = 10.0

_log = logging.getLogger("tf_syncdist")


def takeover_delay(worker: int, survivors: Collection[int]) -> float:
    """Returns how long a worker leaves it to the lower indices to replace the only aggregator."""
    return _TURN_SECONDS * sum(other < worker for other in survivors)


def starts_coordinator(role: ClusterRole) -> bool:
    """Returns whether this process starts the job's first aggregator as its child."""
    # An elastic job can start worker 0 again after another worker has taken over its address.
    is_replaced = not role.standbys and failed_tasks.how_it_failed(role.address)
    return role.task_index == 0 and not role.aggregators and not is_replaced


class OwnAggregator:
    """Worker 0's aggregator, another worker's standby, or nothing. `warn` logs for the user.

    Attributes:
        address: Where the aggregator listens, if there is one.
    """

    def __init__(
        self,
        role: ClusterRole,
        config: SessionConfig,
        record_trace: str,
        status_port: int,
        warn: Callable[[str], None],
    ) -> None:
        self._role, self._config, self._warn = role, config, warn
        self._record_trace, self._status_port = record_trace, status_port
        self.address = role.address
        self._child: ChildAggregator | None = None
        self._lock, self._is_closed = threading.Lock(), False

    @property
    def has_started(self) -> bool:
        return self._child is not None

    def start(self) -> None:
        role, config = self._role, self._config
        if starts_coordinator(role):
            self._child = self._start_coordinator()
            if self._status_port and STATUS_PROXY_VARIABLE not in os.environ:
                host = role.address.rpartition(":")[0]
                link = status_link(host, self._status_port, link_key(), config.credentials.uses_tls)
                if not is_printed(link):
                    self._warn(f"the status page is at {link}")
        elif role.address in (standby.address for standby in config.standbys):
            thread = threading.Thread(
                target=self._stand_by, name="tf_syncdist_standby", daemon=True
            )
            thread.start()
            if not role.aggregators and config.has_rounds:
                # When all workers have joined, they choose the aggregators that sum gradients.
                thread.join(_STANDBY_SECONDS)

    def take_over(self, session: Session, seconds: float) -> bool:
        """Replaces the only aggregator, if it is this worker's turn `seconds` after its failure.

        Returns:
            Whether the job can continue at that aggregator's address.
        """
        role, job = self._role, session.job_state
        is_running = session.started is not None and job.job_failure is None
        if role.aggregators or not is_running or session.is_leaving:
            return False
        survivors = job.members - failed_tasks.failed_workers(role.workers)
        if self._child is None and seconds >= takeover_delay(role.task_index, survivors):
            self.address = self._config.addresses[0]
            try:
                self._keep(self._start_child(self._warn))
            except (SyncDistError, OSError) as error:
                self._warn(f"could not replace worker 0's aggregator: {error}")
            else:
                self._warn(f"worker {role.task_index} now runs the aggregator")
        return True

    def stop_restarting(self) -> None:
        if self._child is not None:
            self._child.stop_restarting()

    def close(self, wait_seconds: float = 0.0) -> None:
        """Ends the aggregator, unless it exits by itself in time."""
        with self._lock:
            self._is_closed = True
        if self._child is not None:
            self._child.close(wait_seconds)

    def _stand_by(self) -> None:
        """Starts an aggregator that can take over if the coordinator's machine is lost."""
        try:
            # A worker needs no certificate, so an aggregator without one is not worth a warning.
            self._config.credentials.tls_context(serves=True)
            child = self._start_child(_log.info)
        except (SyncDistError, OSError) as error:
            log = self._warn if isinstance(error, AggregatorUnreachableError) else _log.info
            log(f"continuing without an aggregator on this machine: {error}")
            return
        self._keep(child)

    def _keep(self, child: ChildAggregator) -> None:
        """Adopts an aggregator that another thread has started, unless `close` has been called."""
        with self._lock:
            if not self._is_closed:
                self._child = child
                return
        child.close()

    def _start_coordinator(self) -> ChildAggregator:
        """Starts worker 0's aggregator. If another job has its port, the error names that job."""
        try:
            return self._start_child(self._warn)
        except AggregatorUnreachableError:
            address = self._role.address
            refusal = Scout(self._config).refusal_at(address)
            if not refusal:
                raise
        raise AggregatorUnreachableError(f"The port of {address} is in use. {refusal}")

    def _start_child(self, on_event: Callable[[str], None]) -> ChildAggregator:
        credentials = self._config.credentials
        return ChildAggregator(
            self.address,
            credentials.insecure,
            self._config.connect_timeout_seconds,
            tls=credentials.uses_tls,
            variables={**credentials.variables(), STATUS_PORT_VARIABLE: str(self._status_port)},
            # Another machine may see the same file.
            record_trace=self._record_trace if self._role.task_index == 0 else "",
            cluster=self._role.addresses,
            on_event=on_event,
        )
