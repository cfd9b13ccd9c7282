"""Makes a resumed script repeat the random choices that it made before it wrote its backup.

The script has split and shuffled its data long before `fit` names the backup directory. So the
workers exit there, and the launcher starts the script again with the seed in the backup.
"""

import logging
import os
import signal
from collections.abc import Collection, Mapping

from tf_syncdist.checkpoints.backup_matching import BackupMatch, BackupOwner
from tf_syncdist.cluster import common_seed, departures


class SeedRestart(SystemExit):
    """Ends a worker's script. A search that catches each trial's `Exception` must not continue."""

    def __init__(self, seed: str) -> None:
        # An error's status would fail the job, and with it a peer that has yet to find the seed.
        super().__init__(128 + signal.SIGTERM)
        self.seed = seed


def needed_seed(
    call: BackupOwner,
    stored: Mapping[int, BackupOwner],
    found: BackupMatch,
    set_aside: Collection[int],
) -> str:
    """Returns the value of `SEED_VARIABLE` with which the script should have started, or "".

    Args:
        call: The call that is starting.
        stored: The owner of each training that an earlier start has written, newest first.
        found: How those relate to the call.
        set_aside: The trainings that are no longer in use.
    """
    own = call.fingerprint
    if own.follows_training and not found.conflicting:
        # A restart would repeat that training.
        return ""
    in_use = [training for training in stored if training not in set_aside]
    related = [*found.own, *found.conflicting, *found.outdated] or in_use
    if not related or related[0] not in stored:
        return ""
    theirs = stored[related[0]].fingerprint
    seeds_itself = bool(found.own) and theirs.generators == own.generators
    if seeds_itself or not own.has_other_job_seeds(theirs):
        return ""
    return common_seed.text_of(theirs.job_seeds)


def is_possible() -> bool:
    """Returns whether a launcher would start the script again. It does so only once."""
    return departures.is_collected() and not common_seed.replayed_seeds(os.environ)


def request(seed: str) -> SeedRestart:
    """Notifies the launcher, and returns the exception to raise."""
    departures.record(seed=seed)
    # The workers would report each other's exits as failures.
    logging.getLogger("tf_syncdist").disabled = True
    return SeedRestart(seed)
