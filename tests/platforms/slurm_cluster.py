"""A real Slurm of several nodes on this machine: Debian's packages, each node a host of its own."""

import os
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

from . import machines
from .progress import wait_until

# Sorted as text, they stand in another order than Slurm has them in.
NODES = ("n9", "n10", "n11")

_PROGRAMS = ("munged", "slurmctld", "slurmd", "srun", "sbatch", "scancel", "sinfo")
_COMMAND_SECONDS = 60.0

_SETTINGS = """
ClusterName=test
SlurmctldHost={controller}
SlurmUser=root
AuthType=auth/munge
CredType=cred/munge
AuthInfo=socket={directory}/munge.socket
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/%n
SlurmdPidFile={directory}/%n.pid
SlurmctldPidFile={directory}/slurmctld.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SwitchType=switch/none
MpiDefault=none
ReturnToService=2
SlurmdParameters=config_overrides
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
KillWait=10
NodeName={nodes} CPUs=4 State=UNKNOWN
PartitionName=all Nodes=ALL Default=YES State=UP
"""


def why_not() -> str:
    """Returns why there cannot be a Slurm here, or nothing."""
    missing = [name for name in _PROGRAMS if not shutil.which(name)]
    if missing:
        return f"there is no {', '.join(missing)} (packages slurm-wlm and munge)"
    return machines.why_not()


class Slurm:
    """A cluster with the nodes `NODES`; removed at the end of the `with` block.

    Args:
        directory: For its files. Its path has to be short, since sockets are in it.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        settings = directory / "slurm.conf"
        settings.write_text(
            _SETTINGS.format(controller=NODES[0], directory=directory, nodes=",".join(NODES))
        )
        # Nodes share this machine's control groups, and leave them alone.
        (directory / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")
        for name in ("state", *NODES):
            (directory / name).mkdir()
        key = directory / "munge.key"
        key.touch(0o600)
        key.write_bytes(os.urandom(128))
        self._environment = {"SLURM_CONF": str(settings)}
        self._machines = machines.Machines([[name] for name in NODES], directory)
        try:
            self._start(
                "munged",
                0,
                "--foreground",
                "--force",
                f"--key-file={key}",
                f"--socket={directory}/munge.socket",
                f"--pid-file={directory}/munge.pid",
                f"--seed-file={directory}/munge.seed",
                f"--log-file={directory}/munge.log",
            )
            wait_until(lambda: (directory / "munge.socket").exists(), "munged", directory)
            self._start("slurmctld", 0, "-D")
            for host, name in enumerate(NODES):
                self._start("slurmd", host, "-D", "-N", name)
            wait_until(self._all_idle, "all nodes", directory)
        except BaseException:
            self.__exit__()
            raise

    def __enter__(self) -> Slurm:
        return self

    def __exit__(self, *_: object) -> None:
        self._machines.__exit__()

    def run(
        self,
        *command: str,
        environment: Mapping[str, str] | None = None,
        directory: Path | None = None,
    ) -> str:
        """Runs a command where users log in, and returns what it prints."""
        log = self.directory / "command.log"
        own = {**self._environment, **(environment or {})}
        process = self._machines.start(0, command, log, own, directory)
        status = process.wait(_COMMAND_SECONDS)
        output = log.read_text(errors="replace")
        log.unlink()
        assert status == 0, f"{command} ended with {status}: {output}"
        return output

    def lose(self, host: int) -> None:
        """Lets a node fail, and Slurm know of it."""
        self._machines.kill(host)
        # It would notice by itself after SlurmdTimeout, which has to be long on a busy machine.
        node = f"nodename={NODES[host]}"
        self.run("scontrol", "update", node, "state=down", "reason=lost")

    def _start(self, program: str, host: int, *arguments: str) -> subprocess.Popen[bytes]:
        log = self.directory / f"{program}{host}.log"
        return self._machines.start(host, [program, *arguments], log, self._environment)

    def _all_idle(self) -> bool:
        try:
            states = self.run("sinfo", "--noheader", "--Node", "--format=%T").split()
        except AssertionError:
            return False
        return states == ["idle"] * len(NODES)
