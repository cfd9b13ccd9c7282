"""Runs a script in its own directory, as one process or under the launcher."""

from ..multi_worker import worker_slots
from ..multi_worker.harness import Processes, fork_server

ACCEPT = {"TF_SYNCDIST_ACCEPT_BACKUPS": "1"}
RESTORED = "already complete; restoring its result"


def run(directory, *arguments, workers=0, status=0, variables=None, flags=(), warns=()):
    """Runs train.py, under the launcher if `workers` is given, and returns the output."""
    command = [str(directory / "train.py")]
    if workers:
        program = fork_server().proxy_for(*command)
        command = ["-m", "tf_syncdist.launch", f"--num_workers={workers}", *flags, *program]
    with worker_slots.reserved(workers or 1), Processes(directory, warns) as processes:
        processes.start("job", [*command, *arguments], variables or {})
        processes.wait(280, {"job": status})
    return processes.text("job")


def backups_in(directory):
    return sorted(path.name for path in directory.glob("backups/*.npz"))
