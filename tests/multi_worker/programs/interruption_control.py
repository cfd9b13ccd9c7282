"""Interrupts `interrupted_script.py`, and records its steps in a journal for each process.

All state is in files, so the package has nothing of this module to save or restore. The oracle
writes plan.json if the job is to be interrupted.
"""

import json
import os
import signal
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import keras

_WAIT_SECONDS = 200.0


def is_restarted() -> bool:
    return os.environ.get("TF_SYNCDIST_RESTARTS", "0") != "0"


def read_plan() -> dict[str, Any]:
    path = Path("plan.json")
    return json.loads(path.read_text()) if path.exists() else {"interruption": None}


def wait_until(condition: Callable[[], bool], seconds: float = _WAIT_SECONDS) -> None:
    """Returns after `seconds` at the latest. The oracle then reports the missed event."""
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.02)


def stay_absent() -> None:
    """Holds a restarted worker back until the others have done their steps without it."""
    if is_restarted():
        wait_until(Path("released").exists)


class Interrupter(keras.callbacks.Callback):
    def __init__(self, fit: int) -> None:
        super().__init__()
        self.fit = fit

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._record(epoch=epoch)

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        if is_restarted() and self.fit >= read_plan()["fit"]:
            Path("started").touch()

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        step, plan = int(self.model.optimizer.iterations), read_plan()
        self._record(step=step)
        if plan["interruption"] is None:
            return
        if is_restarted():
            Path(f"reached-{step}").touch()
            has_contributed = self.model.distribute_strategy.local_report().contributed
            if has_contributed and not Path("back").exists():
                Path("back").write_text(str(step))
        elif step == plan["step"]:
            self._interrupt(plan)
        if plan["victim"] is not None and not is_restarted() and step >= plan["release"]:
            _wait_for_victim(step, plan)

    def _record(self, **event: int) -> None:
        worker = self.model.distribute_strategy.worker_index
        with open(f"journal-{worker}-{int(is_restarted())}", "a") as file:
            print(json.dumps(event), file=file)

    def _interrupt(self, plan: dict[str, Any]) -> None:
        worker = self.model.distribute_strategy.worker_index
        if plan["interruption"] == "sigterm":
            os.kill(os.getpid(), signal.SIGTERM)
        elif plan["interruption"] == "sigkill":
            # The oracle kills the workers and the launcher together.
            Path(f"waiting-{os.getpid()}").touch()
            time.sleep(_WAIT_SECONDS)
        elif worker == plan["victim"]:
            os.kill(os.getpid(), signal.SIGKILL)


def _wait_for_victim(step: int, plan: dict[str, Any]) -> None:
    """Keeps the job from finishing before the restarted worker has rejoined."""
    Path("released").touch()
    if step == plan["last_step_of_fit"]:
        # The worker needs this call's result, and the job waits for it before the next call.
        return
    wait_until(Path("started").exists)
    # The worker may need further steps of its peers to catch up, so these waits must end. They
    # grow, so that a few steps suffice on any machine.
    seconds = min(0.5 * 3 ** (step - plan["release"]), 30)
    wait_until(lambda: Path("back").exists() or Path(f"reached-{step}").exists(), seconds)
