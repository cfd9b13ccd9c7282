"""Reserves ports on all nodes of a Slurm job, and prints the value for `TF_SYNCDIST_SLURM_PORT`.

    TF_SYNCDIST_SLURM_PORT=$(python -m tf_syncdist.cluster.slurm.reserve_ports)

The tasks of a step cannot talk to each other before they know their ports, so by default they
derive them from the job's ID, which can give two jobs the same ones. A batch script can do better:
this command tries blocks of ports on all nodes, with one short step each, until one is free.
"""

import contextlib
import os
import random
import socket
import subprocess
import sys

from tf_syncdist.cluster.roles import SLURM_PORT_BLOCKS, SLURM_PORTS_PER_BLOCK

_MAX_ATTEMPTS = 20
_STEP_SECONDS = 300.0
_CONNECT_SECONDS = 5.0
_IN_USE = "in use"


def reserve(first_port: int) -> bool:
    """Reserves a block of ports on this node for a minute; returns `False` if one is taken.

    No process has to stay for that. The first port is left in the state TIME_WAIT, which stops
    other reservations but not a server, because only servers set SO_REUSEADDR before they bind.
    """
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.socket()) for _ in range(SLURM_PORTS_PER_BLOCK)]
        try:
            for port, each in enumerate(sockets, first_port):
                each.bind(("", port))
        except OSError:
            return False
        listener = sockets[0]
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.settimeout(_CONNECT_SECONDS)
        listener.listen()
        with socket.create_connection(("127.0.0.1", first_port), _CONNECT_SECONDS) as client:
            # The side that closes first keeps the state.
            listener.accept()[0].close()
            client.recv(1)
    return True


def _reserve_on_all_nodes(first_port: int) -> bool:
    nodes = os.environ["SLURM_JOB_NUM_NODES"]
    step = ["srun", f"--nodes={nodes}", f"--ntasks={nodes}", "--ntasks-per-node=1"]
    command = [*step, sys.executable, "-m", __spec__.name, str(first_port)]
    # `srun` rejects this inherited option together with --ntasks-per-node.
    conflicting = ("SLURM_NTASKS_PER_GPU", "SLURM_NTASKS_PER_TRES")
    done = subprocess.run(
        command,
        env={name: value for name, value in os.environ.items() if name not in conflicting},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        text=True,
        timeout=_STEP_SECONDS,
        check=True,
    )
    return _IN_USE not in done.stdout


def main(arguments: list[str]) -> None:
    if arguments:
        # This is a task of the step above.
        print("reserved" if reserve(int(arguments[0])) else _IN_USE)
        return
    if "SLURM_JOB_NUM_NODES" not in os.environ:
        sys.exit("Ports can only be reserved in a Slurm job. Run this command in a batch script.")
    try:
        for port in random.SystemRandom().sample(SLURM_PORT_BLOCKS, _MAX_ATTEMPTS):
            if _reserve_on_all_nodes(port):
                print(port)
                return
    except (OSError, subprocess.SubprocessError) as error:
        sys.exit(f"Could not reserve ports on the job's nodes: {error}")
    sys.exit(
        f"None of {_MAX_ATTEMPTS} blocks of ports was free on all nodes. Set "
        "TF_SYNCDIST_SLURM_PORT to a port that you know to be free."
    )


if __name__ == "__main__":
    main(sys.argv[1:])
