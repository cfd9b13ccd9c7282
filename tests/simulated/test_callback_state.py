"""A worker that restores a peer's state adopts its callbacks' state at the peer's own hook.

The callback counts its calls, and adds that count to a variable that no gradient changes. So any
hook that is missed, repeated or called with another count leaves a wrong variable.
"""

import pytest

from tf_syncdist.step.runtime.hook_position import Hook

from .fits import FitHost, FitJob, FitProgram
from .job import Settings

EPOCHS, STEPS = 2, 5
CALLS_PER_FIT = EPOCHS * (2 * STEPS + 2)
JOBS = {
    "hosts": Settings((), workers=3, compute_seconds=0.6),
    "one host": Settings((), workers=2, compute_seconds=0.6, can_move=False),
    "backup worker": Settings((), workers=3, b=1, ps=1, compute_seconds=0.6),
}


class CountingProgram(FitProgram):
    meets_in_hooks, is_cheap_to_read = False, True
    calls = 0

    def _train_epoch(self, fit, compute, on_batch_end):
        state, self.calls = self.controller.state, 0
        self.steps = fit.start.epoch * STEPS
        with state.including(self):
            for epoch in range(fit.start.epoch, EPOCHS):
                self.lifecycle.begin_epoch(fit, epoch)
                self._call(Hook.EPOCH_BEGIN, epoch)
                for _ in range(STEPS):
                    self._call(Hook.BATCH_BEGIN, epoch)
                    self.do_run(compute)
                    self.steps += 1
                    self._call(Hook.BATCH_END, epoch)
                    on_batch_end(self.steps)
                    fit.decisions.after_step()
                state.freeze()
                self._call(Hook.EPOCH_END, epoch)
                fit.decisions.after_epoch()

    def _call(self, hook, epoch):
        self.controller.state.before_hook(hook, epoch)
        self.calls += 1
        if self.meets_in_hooks and hook is Hook.BATCH_END:
            self.lifecycle.script.barrier("callback", None)
        self.weights = self.weights.copy()
        self.weights[-1] += self.calls
        self.controller.state.after_hook()

    def read_for_peer(self):
        return self.calls

    def restore_from_peer(self, state):
        self.calls = state

    def capture(self):
        return super().capture() | {"calls": self.calls}

    def restore(self, result):
        super().restore(result)
        self.calls = result["calls"]


class MeetingProgram(CountingProgram):
    meets_in_hooks = True


class ExpensiveProgram(CountingProgram):
    is_cheap_to_read = False


class CountingJob(FitJob):
    def compute_on(self, host):
        self.compute()
        return 0.0

    def config(self, host):
        # A suspended worker then needs a state transfer.
        return super().config(host)._replace(history_rounds=1, history_bytes=0)


def suspend(host):
    host.worker.suspended_until = host.job.world.now + 8


@pytest.mark.parametrize("program", [CountingProgram, MeetingProgram, ExpensiveProgram])
@pytest.mark.parametrize("fault", [FitHost.kill_worker, suspend])
@pytest.mark.parametrize("name", JOBS)
def test_every_hook_takes_effect_once_with_the_right_count(name, fault, program):
    for seed, (worker, step) in enumerate([(0, 1), (1, STEPS - 1), (0, STEPS)]):
        pending = {(worker, 2, step): fault}

        def on_batch_end(host, fit, step, pending=pending):
            if due := pending.pop((host.index, fit, step), None):
                host.job.world.at(0.0, lambda: due(host))
                host.job.world.sleep(0.001)

        job = CountingJob(seed, JOBS[name], on_batch_end)
        job.program_type = program
        result = job.run()
        assert not result.wrong and not pending, (worker, step, result.wrong)
        for host in job.hosts:
            assert host.program.calls == CALLS_PER_FIT, (worker, step)
            # The three `fit` calls continue one model.
            assert host.program.weights[-1] == 3 * sum(range(CALLS_PER_FIT + 1)), (worker, step)
