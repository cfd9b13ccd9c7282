"""Reports the hooks of a `fit` to the state transfer; see `step/runtime/hook_position.py`."""

import contextlib

from tf_syncdist.step.runtime.hook_position import Hook
from tf_syncdist.step.runtime.interfaces import ScriptStore
from tf_syncdist.worker.decisions import LocalDecisions
from tf_syncdist.worker.worker import Worker


class HookTracker:
    """Is called before and after the script's callbacks. Outside of a synchronous job, it is idle.

    In a custom loop, the script's own code takes the place of the callbacks.

    It also discards a stop that a restarted worker's callbacks request without their state.
    """

    def __init__(self, worker: Worker, decisions: LocalDecisions) -> None:
        self._controller = worker.controller if worker.has_rounds else None
        self._decisions = decisions
        self._epoch = 0
        self._ignores_stop = False

    def sharing(self, script: ScriptStore | None) -> contextlib.AbstractContextManager:
        """Returns the context of the `fit`, in which state transfers include `script`."""
        if self._controller is None:
            return contextlib.nullcontext()
        return self._controller.state.including(script)

    def before_epoch_begin(self, epoch: int) -> None:
        self._epoch = epoch
        self._before(Hook.EPOCH_BEGIN)

    def before_batch_begin(self) -> None:
        self._before(Hook.BATCH_BEGIN)

    def before_batch_end(self) -> None:
        self._before(Hook.BATCH_END)

    def before_epoch_end(self) -> None:
        self._before(Hook.EPOCH_END)

    def _before(self, hook: Hook) -> None:
        if self._controller is None:
            return
        self._controller.state.before_hook(hook, self._epoch)
        step = self._controller.step
        is_guessing = step.lag.lacks_script_state and step.is_ahead
        self._ignores_stop = is_guessing and not self._decisions.wants_stop

    def after_hook(self) -> None:
        if self._controller is None:
            return
        if self._ignores_stop and self._decisions.wants_stop:
            self._decisions.request_stop(False)
        self._controller.state.after_hook()
