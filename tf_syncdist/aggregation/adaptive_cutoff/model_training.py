"""Has models of run-times trained in a process of its own, which takes TensorFlow and a minute."""

import contextlib
import os
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from tf_syncdist.cluster.child_process import ChildProcess, guard
from tf_syncdist.cluster.service_process import environment, program
from tf_syncdist.cutoff import traces
from tf_syncdist.cutoff.policies.learned import LearnedPlanner, Lesson
from tf_syncdist.cutoff.predictors import models

_COMMAND = program("tf_syncdist.train_cutoff")

# The workers' accelerators are busy, and one thread takes less of the processor than several.
_VARIABLES = {
    "CUDA_VISIBLE_DEVICES": "-1",
    "TF_CPP_MIN_LOG_LEVEL": "3",
    "TF_NUM_INTRAOP_THREADS": "1",
    "TF_NUM_INTEROP_THREADS": "1",
}
_MOST_WORDS = 400


class Trainings:
    """Trains models for a planner, one after the other. Not for several threads.

    The process has only what others leave of the processor, and ends when this one does.

    Args:
        on_event: Called with what is to be logged.
        command: What is started, with `--trace=`, `--output=` and `--seed=`.
    """

    def __init__(
        self,
        planner: LearnedPlanner,
        on_event: Callable[[str], None],
        command: Sequence[str] = _COMMAND,
    ) -> None:
        self._planner = planner
        self._on_event = on_event
        self._command = command
        self._running = contextlib.ExitStack()
        self._process: ChildProcess | None = None
        self._directory = Path()

    def look(self) -> None:
        """Begins a training if the planner has a lesson, or hands on what has come of the last."""
        try:
            if self._process is None:
                lesson = self._planner.lesson()
                if lesson is not None:
                    self._on_event("training a model of the workers' step times")
                    self._start(lesson)
            elif (code := self._process.poll()) is not None:
                self._end(code)
        except (OSError, ValueError) as e:
            self._on_event(f"no model of the workers' step times was trained: {e}")
            self.close()

    def close(self) -> None:
        """Ends the process if it runs. May be called twice."""
        self._process = None
        self._running.close()

    # How.

    def _start(self, lesson: Lesson) -> None:
        directory = tempfile.TemporaryDirectory(
            prefix="tf_syncdist_training_", ignore_cleanup_errors=True
        )
        self._directory = Path(self._running.enter_context(directory))
        traces.save(self._directory / "trace.npz", lesson.trace)
        command = [
            *self._command,
            f"--trace={self._directory / 'trace.npz'}",
            f"--output={self._directory / 'model.npz'}",
            f"--seed={lesson.seed}",
        ]
        env = {**environment(), **_VARIABLES}
        env.pop("TF_CONFIG", None)
        watchdog = self._running.enter_context(guard())
        with open(self._directory / "log", "wb") as log:
            process = ChildProcess(command, env, log.fileno(), log.fileno(), watchdog)
        self._process = self._running.enter_context(contextlib.closing(process))
        # It may have failed already, which `look` tells.
        with contextlib.suppress(OSError):
            os.sched_setscheduler(process.pid, os.SCHED_IDLE, os.sched_param(0))
            # If memory runs out, the job can do without it.
            Path(f"/proc/{process.pid}/oom_score_adj").write_text("1000")

    def _end(self, code: int) -> None:
        if code:
            words = (self._directory / "log").read_text(errors="replace").strip()
            raise ValueError(f"exit code {code}: {words[-_MOST_WORDS:]}")
        self._planner.use(models.load(self._directory / "model.npz"))
        self._on_event("a model of the workers' step times has been trained")
        self.close()
