"""Trains without TensorFlow, as `transport/programs/on_host.py` does, and fails on request.

Usage: `faulty_worker.py DIRECTORY`. The worker raises an exception when the file `raise-INDEX`
appears, signals itself at `kill-INDEX` and `terminate-INDEX`, and fails after training if
`fail-late-INDEX` exists.
"""

import json
import os
import runpy
import signal
import sys
import threading
import time
from pathlib import Path

SIGNALS = {"raise": signal.SIGUSR1, "kill": signal.SIGKILL, "terminate": signal.SIGTERM}

directory = Path(sys.argv[1])
index = json.loads(os.environ["TF_CONFIG"])["task"]["index"]


def raise_error(*_: object) -> None:
    raise RuntimeError("injected fault")


def wait_for_fault() -> None:
    while True:
        for name, signum in SIGNALS.items():
            if (request := directory / f"{name}-{index}").exists():
                request.unlink()
                os.kill(os.getpid(), signum)
        time.sleep(0.02)


signal.signal(signal.SIGUSR1, raise_error)
threading.Thread(target=wait_for_fault, daemon=True).start()
program = runpy.run_path(str(Path(__file__).parents[2] / "transport" / "programs" / "on_host.py"))
program["main"](str(directory), json.dumps({"b": 0, "detection_seconds": 9, "elements": 16}))
if (directory / f"fail-late-{index}").exists():
    raise OSError("the model could not be saved")
