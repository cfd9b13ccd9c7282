"""A worker's side of the turns: it waits for a line, times its steps, and prints the result."""

import json
import os
import sys
import time
from typing import Any

# The first step has no previous transfer to wait for, and the next one fills the link's queues.
UNTIMED_STEPS = 2


class TurnTimer:
    """Its methods are also Keras callbacks, for which an epoch is a turn."""

    def __init__(self, model: Any) -> None:
        self._megabytes = sum(v.numpy().nbytes for v in model.trainable_variables) / 1e6
        self._ends: list[float] = []

    def begin(self, *_: object) -> dict[str, Any]:
        """Waits for the next turn, and returns its options."""
        if not (line := sys.stdin.readline()):
            os._exit(0)
        self._ends = []
        return json.loads(line)

    def end_step(self, *_: object, **__: object) -> None:
        self._ends.append(time.perf_counter())

    def end(self, *_: object) -> None:
        first, *later = self._ends[UNTIMED_STEPS - 1 :]
        # A mean, because a deferred update lets a long step be followed by a short one.
        seconds = (later[-1] - first) / len(later)
        print(json.dumps({"seconds": seconds, "megabytes": self._megabytes}), flush=True)
