"""A host's worker, without TensorFlow: `on_host.py DIRECTORY '{"b": 0, "detection_seconds": 9}'`.

It goes on as far as the file "rounds" in the directory says, and ends at the file "end". After each
round it writes a line: the round, whose values are in the results, and a hash of its variables. In
place of the values it says "copied" if it has taken over another worker's state.
"""

import ctypes
import hashlib
import itertools
import json
import os
import sys
import time
import types
from pathlib import Path

import numpy as np

from tf_syncdist import cutoff
from tf_syncdist.cluster.ports import port_of_page
from tf_syncdist.cluster.roles import role_in
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.propagation.policies import FifoPropagation, cutter
from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.transport.session.session import SessionConfig
from tf_syncdist.transport.wire.credentials import Credentials
from tf_syncdist.worker.membership import Membership

_SLICES, _ELEMENTS = 12, 2**12  # Of a slice, unless the options say so.
# A worker is not waited for as long as 300 rounds take. So they take some time.
_ROUND_SECONDS = 0.04
_DEADLINE_SECONDS = 100.0


class Program:
    """Variables that are trained, and the place in the program where they are."""

    unlike_replay, local_steps, synchronized, carried = "", None, False, None
    variables_to_undo = types.SimpleNamespace(accumulations=())

    def __init__(self, elements: int) -> None:
        self.outputs = None
        self.values = [np.zeros(elements, "f4") for _ in range(_SLICES)]
        self._is_common = False

    def unsynchronized(self, _: object) -> list[tuple]:
        return [] if self._is_common else self.specs()

    def has_outdated(self) -> bool:
        return False

    def read_new(self) -> list[np.ndarray]:
        return self.values

    def assign_new(self, values: list[np.ndarray | None]) -> None:
        """All workers begin with zeros, so there is nothing to take over."""

    def commit(self) -> None:
        self._is_common = True

    def specs(self) -> list[tuple]:
        return [(f"v{i}", "float32", v.shape) for i, v in enumerate(self.values)]

    def record_step(self, _: object) -> None:
        """There is only one `fit`, so every variable is current."""

    def last_sections(self) -> list[int]:
        return [0] * len(self.specs())

    def read(self) -> list[np.ndarray]:
        return self.values

    def assign(self, values: list[np.ndarray]) -> None:
        self.values = [v.copy() for v in values]


def contributors(value: float, run: int, workers: int, wanted: int) -> str:
    """Returns whose values a result is the mean of; each worker's own is a power of ten."""
    for count in range(1, workers + 1):
        for there in itertools.combinations(range(workers), count):
            expected = sum(10.0**w for w in there) * (run % 50 + 1) * wanted / count
            if abs(value - expected) < 1e-5 * expected:
                return "".join(map(str, there))
    raise AssertionError(f"round {run}: {value} is no mean of different workers' values")


def main(directory: str, options: str) -> None:
    """Does the rounds that it is allowed to."""
    told, given = Path(directory), json.loads(options)
    config = json.loads(os.environ["TF_CONFIG"])
    role = role_in(config["cluster"], config["task"]["type"], config["task"]["index"])
    me, workers = role.task_index, role.num_workers
    elements = given.get("elements", _ELEMENTS)
    session_config = SessionConfig(
        addresses=role.service_addresses,
        worker=me,
        num_workers=workers,
        cutoff=serialize(cutoff.BackupWorkers(given["b"])),
        address=role.address,
        detection_seconds=given["detection_seconds"],
        credentials=Credentials.from_environment(insecure=True),
        transport=given.get("transport", "tcp"),
        standbys=role.standbys,
        workers=role.workers,
        served_by=role.served_by,
    )
    status_port = port_of_page(None)
    membership = Membership(role, session_config, print_report=False, status_port=status_port)
    program, session = Program(elements), membership.session
    specs = [TensorSpec("float32", (elements,))] * _SLICES
    cut = cutter(FifoPropagation(), 4 * elements, session.spread, workers)
    controller = RunController(session, program, cut, lambda: None, print, counts_examples=True)
    membership.attach(controller)
    session.wait_started()
    deadline = time.monotonic() + _DEADLINE_SECONDS
    with (told / f"{me}.rounds").open("w", buffering=1) as file:
        while not (told / "end").exists() or controller.run < int((told / "rounds").read_text()):
            assert time.monotonic() < deadline
            if controller.run == int((told / "rounds").read_text()):
                controller.answer_state_requests()
                time.sleep(0.01)
                continue
            run = controller.run
            mode = controller.begin(program)
            time.sleep(_ROUND_SECONDS)
            # Worker w holds the GIL in round `busy_round` + w, for twice its timeout.
            if run - me == given.get("busy_round"):
                ctypes.PyDLL(None).sleep(round(2 * given["detection_seconds"]))
            mine = [np.full(elements, 10.0**me * (run % 50 + 1), "f4") for _ in range(_SLICES)]
            results = []
            if mode is Mode.COMPUTE:
                results = controller.all_reduces.exchange(mine)
            elif mode is Mode.REPLAY:
                results = controller.all_reduces.stored(controller.all_reduces.plans.of(specs))
            for value, result in zip(program.values, results, strict=bool(results)):
                assert (result == result[0]).all()
                value += result
            controller.finish(program, [np.array(run)] if mode is Mode.COMPUTE else None)
            used = {"copied"}
            if any(result.any() for result in results):
                wanted = workers - given["b"]
                used = {contributors(float(r[0]), run, workers, wanted) for r in results}
            digest = hashlib.sha256(b"".join(v.tobytes() for v in program.values)).hexdigest()
            file.write(f"{run} {','.join(sorted(used))} {digest}\n")
    membership.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
