"""What a process remembers of a backup directory between its `fit` calls."""

import dataclasses
from collections.abc import Callable

from tf_syncdist.checkpoints import result_cleanup
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_matching import BackupOwner
from tf_syncdist.checkpoints.backup_names import BackupName


@dataclasses.dataclass
class DirectoryHistory:
    """What this process knows of a directory from its earlier `fit` calls.

    Attributes:
        opened: The trainings that its calls have started or resumed.
        closed: The trainings of its completed calls. No later call may resume them.
        unclear: The trainings that it could not assign to a call, and must keep.
        adopted: The trainings that it has resumed although other statements had written them, by
            `CallIdentity.statements`. That is right if the user has edited the call since.
        owners: The owner of each checkpoint that it has read.
        set_aside: The size of each training there that is outdated or set aside.
        has_named_set_aside: Whether the user has been told of those.
        is_used: Whether a call has used the directory while another worker searched it.
        has_been_locked: Whether a call has got past the check for another job.
        wait_for_write: Waits until the last result has been written.
    """

    opened: set[int] = dataclasses.field(default_factory=set)
    closed: set[int] = dataclasses.field(default_factory=set)
    unclear: set[int] = dataclasses.field(default_factory=set)
    adopted: dict[int, int] = dataclasses.field(default_factory=dict)
    owners: dict[BackupName, BackupOwner] = dataclasses.field(default_factory=dict)
    set_aside: dict[BackupName, int] = dataclasses.field(default_factory=dict)
    has_named_set_aside: bool = False
    is_used: bool = False
    has_been_locked: bool = False
    wait_for_write: Callable[[], object] = lambda: None

    def delete_oldest_set_aside(
        self, directory: BackupDirectory, warn: Callable[[str], None]
    ) -> int:
        """Makes room for newer backups, and returns the number of bytes that it has freed."""
        name = min(self.set_aside)
        size = self.set_aside.pop(name)
        warn(f"deleting {directory.place(name)}, which was set aside, to make room for new backups")
        result_cleanup.delete(directory, name, warn)
        return size
