"""A worker is restarted in a `fit` whose callback calls `fit`. All calls train one model."""

import pytest

from tf_syncdist.step.runtime.hook_position import Hook
from tf_syncdist.worker.fit_lifecycle import StartKind

from .fits import FITS, FitJob, FitProgram
from .job import Settings

EPOCHS, STEPS, INNER_STEPS = 4, 3, 2
# How often each hook calls `fit` within one outer call.
CALLS = dict.fromkeys([Hook.EPOCH_BEGIN, Hook.BATCH_END, Hook.EPOCH_END], EPOCHS)
CALLS |= {"train begin": 1, "train end": 1}


class NestingProgram(FitProgram):
    """Reports each step to `on_batch_end` by its number in the job."""

    hooks = ()
    steps_per_fit = INNER_STEPS
    is_cheap_to_read = True

    def fit(self, compute, on_batch_end):
        self._compute, self._report = compute, lambda _: on_batch_end(self.controller.run)
        with self.lifecycle.fitting(self) as fit, self.controller.state.including(self):
            self._nest("train begin")
            if fit.start.kind is not StartKind.COMPLETED:
                self._train_outer(fit)
            self.lifecycle.end_training(fit)
            self._nest("train end")
        return self.lifecycle.number

    def _train_outer(self, fit):
        for epoch in range(fit.start.epoch, EPOCHS):
            self.lifecycle.begin_epoch(fit, epoch)
            self._call(Hook.EPOCH_BEGIN, epoch)
            for step in range(STEPS):
                self.do_run(self._compute)
                self._report(step)
                self._call(Hook.BATCH_END, epoch, nests=step == 1)
                if fit.decisions.stopped:
                    return
            self._call(Hook.EPOCH_END, epoch)
            fit.decisions.after_epoch()

    def _call(self, hook, epoch, nests=True):
        self.controller.state.before_hook(hook, epoch)
        if nests:
            self._nest(hook)
        self.controller.state.after_hook()

    def _nest(self, hook):
        if hook in self.hooks:
            super().fit(self._compute, self._report)

    def _train_epoch(self, fit, compute, on_batch_end):
        with self.controller.state.including(None):
            super()._train_epoch(fit, compute, on_batch_end)

    def read_for_peer(self):
        return 0

    def restore_from_peer(self, state):
        """The callback has no state."""


def run(seed, settings, hooks, victim, at_step):
    """Kills `victim` after a step of the job, and returns the job when it has ended."""
    pending = {(victim, at_step)}

    def on_batch_end(host, _, step):
        if (host.index, step) in pending:
            pending.clear()
            host.job.world.at(0.0, host.kill_worker)
            host.job.world.sleep(0.001)

    job = FitJob(seed, settings, on_batch_end)
    job.program_type = type("Program", (NestingProgram,), {"hooks": hooks})
    result = job.run()
    assert not result.wrong and not pending, (seed, victim, at_step, result.wrong)
    calls = 1 + sum(CALLS[hook] for hook in hooks)
    for host in job.hosts:
        assert host.outcomes == [calls * (n + 1) for n in range(FITS)], (seed, victim, at_step)
    return job


@pytest.mark.parametrize(
    ("hooks", "backup_workers"),
    [
        ([Hook.EPOCH_END], 0),
        ([Hook.EPOCH_BEGIN, "train end"], 1),
        ([Hook.BATCH_END, "train begin"], 0),
    ],
    ids=str,
)
def test_a_restarted_worker_rejoins_and_numbers_its_calls_as_the_job_does(hooks, backup_workers):
    settings = Settings((), workers=3, b=backup_workers, compute_seconds=0.4)
    steps = EPOCHS * STEPS + INNER_STEPS * sum(CALLS[hook] for hook in hooks)
    # The second restart also restores an outer call that the job has completed.
    for victim, at_step in ((0, 2), (1, 2 * steps - 6)):
        job = run(victim, settings, hooks, victim, at_step)
        assert job.hosts[victim].program.controller.measurements.computed_steps > 0
