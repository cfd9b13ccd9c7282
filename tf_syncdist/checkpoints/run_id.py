"""Tells a restart of a run from a new run, by an ID from the user or the scheduler. No I/O."""

import functools
import secrets
from collections.abc import Mapping
from typing import NamedTuple

from tf_syncdist.cluster.common_seed import RUN_ID_VARIABLE


class RunId(NamedTuple):
    """One start of a run.

    Attributes:
        name: The same in all starts; empty if the run has no ID.
        start: Differs between the starts; 0 if this is known to be the first.
        is_explicit: Whether the user has set the name. A scheduler's job may contain several runs.
    """

    name: str = ""
    start: int = 0
    is_explicit: bool = False

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> RunId:
        if name := environment.get(RUN_ID_VARIABLE):
            return cls(name, _process_token(), is_explicit=True)
        job = environment.get("SLURM_JOB_ID")
        if not job:
            return cls()
        if array := environment.get("SLURM_ARRAY_JOB_ID"):
            job = f"{array}_{environment.get('SLURM_ARRAY_TASK_ID')}"
        # Only a requeue counts as a restart, because users edit and rerun within one allocation.
        requeues = environment.get("SLURM_RESTART_COUNT", "")
        return cls(job, int(requeues) if requeues.isdecimal() else 0)

    @property
    def may_be_restart(self) -> bool:
        return self.start != 0

    def restarts(self, stored: RunId) -> bool:
        """Returns whether `stored` is an earlier start of this run."""
        return self.may_be_restart and self.name == stored.name and self.start != stored.start


@functools.cache
def _process_token() -> int:
    """Keeps an edited notebook cell from counting as a restart. Containers reuse process IDs."""
    return 1 + secrets.randbits(62)
