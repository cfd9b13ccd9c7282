"""The names of the files in a backup directory, and which of them a job may delete. No I/O.

| name | meaning |
|---|---|
| `backup-NUMBER-TRAINING.npz` | a checkpoint; `backup-NUMBER.npz` if the training is 0 |
| `CHECKPOINT.WORKER-RANDOM.unfinished` | is being written, and will be renamed |
| `CHECKPOINT.incomplete` | marks a checkpoint that is being written under its final name |
| `CHECKPOINT.damaged` | marks a checkpoint that could not be read, and is kept for inspection |
| `CHECKPOINT.outdated` | only the same run may resume the training; holds its owner |
| `CHECKPOINT.aside` | a job uses the training only if the user accepts it |
| `backup-TOKEN.claim` | a worker's trial write; shows other hosts that they share the directory |
"""

import re
from collections.abc import Collection, Iterable
from typing import NamedTuple

UNFINISHED, INCOMPLETE, DAMAGED = ".unfinished", ".incomplete", ".damaged"
OUTDATED, ASIDE = ".outdated", ".aside"

_CHECKPOINT = re.compile(r"backup-([0-9]{8})(?:-((?!0{8})[0-9a-f]{8}))?\.npz")
_PARTIAL = re.compile(r"(.+\.npz)\.([0-9]+)-[0-9a-f]+\.unfinished")
_CLAIM = re.compile(r"backup-([0-9a-f]{16})\.claim")


class BackupName(NamedTuple):
    """Identifies a checkpoint; the same on all hosts. A greater name is a newer checkpoint.

    Attributes:
        number: Increases throughout a training, across restarts.
        training: Drawn when a training starts from scratch, and kept when it resumes. It is 0 if
            the name of the file has none.
    """

    number: int
    training: int

    def __str__(self) -> str:
        suffix = f"-{self.training:08x}" if self.training else ""
        return f"backup-{self.number:08d}{suffix}.npz"

    @property
    def successor(self) -> BackupName:
        return BackupName(self.number + 1, self.training)

    def supersedes(self, other: BackupName) -> bool:
        """Returns whether `other` is this checkpoint or an earlier one of the same training."""
        return other.training == self.training and other.number <= self.number


def checkpoints_in(files: Iterable[str]) -> list[BackupName]:
    """Returns the checkpoints among some file names, oldest first."""
    matches = filter(None, map(_CHECKPOINT.fullmatch, files))
    return sorted(BackupName(int(match[1]), int(match[2] or "0", 16)) for match in matches)


def marked(files: Collection[str], *suffixes: str) -> list[BackupName]:
    """Returns the checkpoints that have a marker with one of the suffixes, oldest first."""
    stems = {file.rpartition(".")[0] for file in files if file.endswith(suffixes)}
    return checkpoints_in(stems.intersection(files))


def partials_in(files: Iterable[str]) -> list[tuple[str, BackupName, int]]:
    """Returns each file that is or was being written, with its checkpoint and its writer."""
    matches = filter(None, map(_PARTIAL.fullmatch, files))
    return [(m[0], name, int(m[2])) for m in matches for name in checkpoints_in([m[1]])]


def claim_of(token: int) -> str:
    return f"backup-{token:016x}.claim"


def claims_in(files: Iterable[str]) -> set[int]:
    return {int(match[1], 16) for match in map(_CLAIM.fullmatch, files) if match}


def leftovers(files: Collection[str], live_tokens: Collection[int]) -> list[str]:
    """Returns the files of interrupted writes and ended workers. None of them is a checkpoint."""
    own = [file for file in files if file.startswith("backup-")]
    markers = [file for file in own if file.endswith((INCOMPLETE, DAMAGED, OUTDATED, ASIDE))]
    return [
        *(file for file in own if file.endswith(UNFINISHED)),
        *(marker for marker in markers if marker.rpartition(".")[0] not in files),
        *(claim_of(token) for token in claims_in(files) if token not in live_tokens),
    ]


def surplus(files: Collection[str], latest: BackupName, keep: int) -> list[str]:
    """Returns the files that a job may delete once it has written `latest`, oldest first.

    This is the only rule by which checkpoints are deleted. It covers those that the training of
    `latest` has written, except for the newest `keep` complete ones and any damaged ones.
    """
    own = [str(name) for name in checkpoints_in(files) if latest.supersedes(name)]
    own = [file for file in own if file + DAMAGED not in files]
    complete = [file for file in own if file + INCOMPLETE not in files]
    kept = complete[-keep:] if keep else []
    # A marker must outlive its file, which would otherwise look complete.
    return [
        file
        for checkpoint in own
        if checkpoint not in kept
        for file in (checkpoint, checkpoint + INCOMPLETE, checkpoint + OUTDATED, checkpoint + ASIDE)
        if file in files
    ]
