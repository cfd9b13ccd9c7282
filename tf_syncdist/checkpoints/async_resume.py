"""Passes the checkpoint that the chief of an asynchronous job has found to the other workers.

A joint search, as in a synchronous job, would make every `fit` wait for the slowest worker. The
chief therefore searches alone and waits for no worker; the others wait only for its report.
"""

import dataclasses
import io
from collections.abc import Callable
from typing import NamedTuple

from tf_syncdist.checkpoints import seed_restart
from tf_syncdist.checkpoints.backup_search import FoundBackup
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.errors import BackupError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.transport.session.session import Session

# The report is small enough for the job state, so a worker that connects late still receives it.
_REPORT = Collective(
    "chief's search for backups",
    pb.WAIT_FOR_LIVE,
    Yields.FIRST,
    is_ordered=True,
    pinned=3,
    is_replayable=True,
)
_CONTENT = Collective("chief's backup", pb.WAIT_FOR_NONE)


class SearchReport(NamedTuple):
    """The outcome of the chief's search. `place` is empty if there is no checkpoint."""

    place: str = ""
    epoch: int = 0
    error: str = ""
    seed: str = ""


class AsyncResume:
    """One worker's side of the exchange at the start of `fit` call number `fit`."""

    def __init__(self, session: Session, fit: int) -> None:
        self._session, self._fit = session, fit

    def search_and_send(self, search: Callable[[], FoundBackup | None]) -> FoundBackup | None:
        """Returns the result of `search`, which the other workers receive too. For the chief."""
        try:
            found = search()
        except BackupError as error:
            self._exchange(SearchReport(error=f"On worker {self._session.config.worker}: {error}"))
            raise
        except seed_restart.SeedRestart as restart:
            self._exchange(SearchReport(seed=restart.seed))
            raise
        if found is None:
            self._exchange(SearchReport())
            return None
        content = io.BytesIO()
        found.checkpoint.write(content)
        self._session.collectives.broadcast(_CONTENT.at(None, self._fit), content.getvalue())
        if self._exchange(SearchReport(found.place, found.checkpoint.epoch)) is None:
            raise BackupError(
                f"The job cannot resume from {found.place}, because the other workers stopped "
                "waiting for the chief to reach this `fit` call. Start the job again; if the chief "
                "was only slow, raise `timeout_seconds`."
            )
        return found

    def receive_report(self) -> SearchReport | None:
        """Returns the chief's report; `None` if the chief is lost or does not arrive in time."""
        report = self._exchange(None)
        if report is not None and report.error:
            raise BackupError(report.error)
        if report is not None and report.seed:
            raise seed_restart.request(report.seed)
        return report

    def receive_checkpoint(self) -> Checkpoint | None:
        """Returns the reported checkpoint; `None` if the job no longer holds it."""
        content = self._session.collectives.broadcast(_CONTENT.at(None, self._fit), None)
        return None if content is None else Checkpoint.from_bytes(content)

    def _exchange(self, own: SearchReport | None) -> SearchReport | None:
        # The aggregator ends the wait, so that all workers agree on whether the chief was in time.
        seconds = self._session.config.timeout_seconds
        collective = dataclasses.replace(
            _REPORT.at(None, self._fit),
            among=[self._session.chief],
            patience_seconds=seconds,
            timeout_seconds=2 * seconds,
        )
        reports = self._session.collectives.all_gather(collective, own).values.values()
        return next((SearchReport(*report) for report in reports if report is not None), None)
