"""Refuses a restarted or joining worker whose code differs from the running job's.

Workers record the hashes of their project's modules in the job state, which survives failovers.
The workers that start a job may run different code. A later one needs, for each module, one of the
recorded versions. Only contents count, not paths or modification times.
"""

import os
import sys

from tf_syncdist.cluster import departures
from tf_syncdist.errors import ModelMismatchError
from tf_syncdist.hashing import stable_hash
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals.known_code import project_files
from tf_syncdist.transport.collectives import value_trees
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.refusal import leave_refused

# Limits the size of the job state. Each record lists the modules that were new at the time.
_MAX_RECORDS = 64
# It pins more, because workers that add records at the same time must not displace the first.
_RECORD = Collective("hashes of the code", pb.WAIT_FOR_NONE, pinned=16 * _MAX_RECORDS)


class JobCode:
    """Compares one worker's modules with the job's, as the script imports them."""

    def __init__(self, session: Session) -> None:
        self._session = session
        # The size of `sys.modules` at the last comparison.
        self._num_modules = 0

    def check(self) -> None:
        """Compares and records any new modules. It is cheap enough for every step.

        Raises:
            ModelMismatchError: If this worker has joined late, with an edited file.
        """
        num_modules = len(sys.modules)
        if num_modules == self._num_modules:
            return
        # The files are hashed as early as possible, before the user can edit them.
        paths = project_files.of_program()
        own = {(name, project_files.content_hash(path)) for name, path in paths.items()}
        if self._session.started is None:
            return
        records = self._records()
        recorded = {version for record in records for version in record}
        new = sorted((name, digest) for name, digest in own - recorded if digest)
        known = {name for name, _ in recorded}
        if self._is_late and (edited := [paths[name] for name, _ in new if name in known]):
            error = _edited(self._session.config.worker, edited)
            leave_refused(self._session, error, f"{edited[0]} was edited")
        if new and len(records) < _MAX_RECORDS:
            self._session.collectives.broadcast(_RECORD.at(None, stable_hash(new)), new)
        self._num_modules = num_modules

    @property
    def _is_late(self) -> bool:
        session = self._session
        is_restarted = os.environ.get(departures.RESTARTS_VARIABLE, "0") != "0"
        return is_restarted or session.came_again is not None or session.wait_started().in_progress

    def _records(self) -> list[list[tuple[str, int]]]:
        pinned = self._session.job_state.message.pinned_results
        payloads = (one.payload for one in pinned if one.header.key.name == _RECORD.name)
        return [value_trees.from_buffer(memoryview(payload)) for payload in payloads]


def _edited(worker: int, paths: list[str]) -> ModelMismatchError:
    return ModelMismatchError(
        f"Worker {worker} cannot join the running job, because its code differs from the job's. "
        f"Edited since the job started: {', '.join(paths)}. The other workers continue. To train "
        "with all workers again, restart the whole job, after undoing any unwanted edit."
    )
