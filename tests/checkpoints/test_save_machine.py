"""The decisions of `SaveMachine`, for one worker of two whose surroundings are scripted."""

import subprocess
import sys

import pytest

from tf_syncdist.checkpoints.backup_names import BackupName
from tf_syncdist.checkpoints.backup_roster import SavePlan
from tf_syncdist.checkpoints.backup_schedule import SIGNAL_SKEW_SECONDS, BackupOptions
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.save_effects import SaveEffects, Taken
from tf_syncdist.checkpoints.save_machine import SaveMachine, SavePhase, SavePolicy
from tf_syncdist.worker.decisions import LocalDecisions

EPOCHS, STEPS = 3, 4


class Sigterm:
    is_deferred = True
    signaled_at = held = None

    def send(self):
        self.signaled_at = 0.0
        self.hold(self.held)

    def hold(self, save):
        self.held = save
        if save is not None and self.signaled_at is not None:
            save()
            raise SystemExit

    def close(self):
        if self.signaled_at is not None:
            raise SystemExit


class Worker:
    """Is the role, the snapshots and the store of a machine that has begun its first epoch."""

    is_chief = is_writer = is_intact = True
    is_catching_up = False
    present = (0, 1)
    now = 0.0
    # The name of the method during which SIGTERM arrives.
    signal_in = None

    def __init__(self, save_freq="epoch", deletes=True, save_seconds=None, **changes):
        self.sigterm, self.calls, self.names, self.written = Sigterm(), [], [], []
        options = BackupOptions("backups", save_freq, 1, deletes, save_seconds, 25.0)
        policy = SavePolicy(options, is_data_parallel=True, needs_all=True, saves_result=True)
        effects = SaveEffects(self, self, self, self.sigterm, LocalDecisions(), lambda: self.now)
        self.machine = SaveMachine(policy._replace(**changes), effects)
        self.machine.begin(self.present)
        self.machine.begin_epoch(0, 0)

    @property
    def positions(self):
        return [(checkpoint.epoch, checkpoint.step) for checkpoint in self.written]

    def train_until_validation(self):
        for step in range(1, STEPS + 1):
            self.machine.after_step(step)
        self.machine.after_last_step()

    def has_common_weights(self, epoch):
        return self.is_intact

    def meet(self, point, epoch):
        self._record("meet")

    def take(self, team, request):
        self._record("take")
        local = dict.fromkeys(self.present, request.point.value)
        name = BackupName(self.calls.count("take"), 1)
        plan = SavePlan(name, [0], self.is_writer, set(), request.is_signaled)
        checkpoint = Checkpoint(request.epoch, request.step, local=local)
        return Taken(checkpoint if self.is_writer else None, plan, local, spare=checkpoint)

    def take_alone(self, request):
        return Checkpoint(request.epoch, request.step)

    def write_alone(self, checkpoint, is_named, has_earlier):
        self._record("complete" if is_named else "write alone")
        self.written.append(checkpoint)

    def write(self, checkpoint, plan, result):
        self._record("write" if result is None else "write result")
        self.written.append(checkpoint)
        self.names.append(plan.name)

    def wait_before_exit(self, announces):
        self._record("announce" if announces else "wait")

    def flush(self):
        self._record("flush")

    def detach(self):
        self._record("detach")

    def close(self):
        self._record("close")

    def _record(self, call):
        self.calls.append(call)
        if call == self.signal_in and self.sigterm.signaled_at is None:
            self.sigterm.send()


def test_an_undisturbed_training_writes_its_epochs_and_then_its_result():
    worker = Worker()
    machine = worker.machine
    for epoch, next_phase in enumerate([SavePhase.STEPPING, SavePhase.TRAINED]):
        machine.begin_epoch(epoch, 0)
        worker.train_until_validation()
        assert machine.phase is SavePhase.EPOCH_ENDING
        assert machine.after_epoch(is_final=epoch == 1, epochs=2)
        assert machine.phase is next_phase
        assert worker.positions == [(1, 0)]
    machine.save_result(dict)
    machine.detach()
    machine.close()
    assert worker.positions == [(1, 0), (2, 0)]
    assert worker.calls[-2:] == ["write result", "detach"]


def test_save_freq_counts_the_steps_within_an_execution_but_not_a_stopping_one():
    worker = Worker(save_freq=3)
    for step in (2, 4, 6, 8, 10):
        worker.machine.after_step(step, stops=step == 10)
    assert worker.positions == [(0, 4), (0, 6)]


@pytest.mark.parametrize(("is_chief", "positions"), [(True, [(0, 2), (0, 4)]), (False, [])])
def test_only_the_timer_of_the_chief_counts(is_chief, positions):
    worker = Worker(save_seconds=60)
    worker.is_chief = is_chief
    for step in range(1, 6):
        worker.now += 40
        worker.machine.after_step(step)
    assert worker.positions == positions


def test_a_worker_whose_weights_have_diverged_takes_no_checkpoint():
    worker = Worker(save_freq=1)
    worker.is_intact = False
    worker.machine.after_step(1)
    assert worker.calls == []


@pytest.mark.parametrize(("is_writer", "calls"), [(True, ["write", "announce"]), (False, ["wait"])])
def test_sigterm_saves_the_current_step_and_exits(is_writer, calls):
    worker = Worker()
    worker.is_writer = is_writer
    worker.sigterm.send()
    with pytest.raises(SystemExit):
        worker.machine.after_step(1)
    assert worker.calls == ["meet", "take", *calls, "flush", "close"]


@pytest.mark.parametrize(("needs_all", "positions"), [(True, [(0, 2), (0, 3)]), (False, [(0, 2)])])
def test_a_needed_worker_takes_another_step_to_announce_a_late_signal(needs_all, positions):
    worker = Worker(save_freq=2, needs_all=needs_all)
    worker.signal_in = "write"
    with pytest.raises(SystemExit):
        worker.train_until_validation()
    assert worker.positions == positions


def test_sigterm_writes_the_last_step_once_while_the_others_still_validate():
    worker = Worker()
    worker.train_until_validation()
    worker.signal_in = "meet"
    with pytest.raises(SystemExit):
        worker.machine.after_epoch(False, EPOCHS)
    with pytest.raises(SystemExit):
        worker.machine.close()
    assert worker.positions == [(0, STEPS)]


def test_sigterm_does_not_interrupt_a_checkpoint_once_the_workers_have_met():
    worker = Worker()
    worker.train_until_validation()
    worker.signal_in = "take"
    worker.machine.after_epoch(False, EPOCHS)
    assert worker.positions == [(1, 0)]


def test_the_checkpoint_with_a_departed_worker_outlasts_the_skew_of_signals():
    worker = Worker(save_freq=5)
    worker.train_until_validation()
    worker.present = (0,)
    worker.machine.after_epoch(False, EPOCHS)
    assert worker.written[0].local == {0: "epoch", 1: "last step"}
    worker.machine.begin_epoch(1, 0)
    worker.machine.after_step(5)
    worker.now += SIGNAL_SKEW_SECONDS
    worker.machine.after_step(10)
    assert worker.positions == [(1, 0), (1, 10)]


@pytest.mark.parametrize(("is_data_parallel", "position"), [(True, (0, STEPS)), (False, (1, 0))])
def test_an_exception_in_a_callback_loses_no_step(is_data_parallel, position):
    worker = Worker(is_data_parallel=is_data_parallel)
    worker.train_until_validation()
    worker.machine.during_epoch_end()
    assert worker.positions == []
    worker.machine.close()
    worker.machine.close()
    assert worker.positions == [position]


def test_nothing_is_held_without_a_grace_period():
    worker = Worker()
    worker.sigterm.is_deferred = False
    worker.train_until_validation()
    assert worker.calls == []


def test_a_worker_that_is_catching_up_saves_nothing_even_for_sigterm():
    worker = Worker(save_freq=1)
    worker.is_catching_up = True
    worker.train_until_validation()
    assert not worker.machine.after_epoch(False, EPOCHS)
    worker.machine.begin_epoch(1, 0)
    worker.sigterm.send()
    with pytest.raises(SystemExit):
        worker.machine.after_step(1)
    assert worker.calls == ["flush", "close"]


@pytest.mark.parametrize("saves_result", [True, False])
@pytest.mark.parametrize(
    ("deletes", "has_converged", "positions"),
    [(True, False, []), (False, False, [(1, 0)]), (False, True, [(EPOCHS, 0)])],
)
def test_a_final_epoch_without_a_result(saves_result, deletes, has_converged, positions):
    worker = Worker(deletes=deletes, saves_result=saves_result)
    worker.train_until_validation()
    worker.machine.after_epoch(True, EPOCHS, has_converged)
    worker.machine.close()
    assert worker.positions == positions


def test_after_sigterm_the_final_epoch_is_written_before_its_result_is_known():
    worker = Worker()
    worker.train_until_validation()
    worker.signal_in = "take"
    worker.machine.after_epoch(True, EPOCHS)
    worker.machine.save_result(dict)
    assert worker.calls[-3:] == ["write", "announce", "write result"]
    assert worker.names[1] == worker.names[0].successor


def test_only_a_writer_captures_the_result():
    worker = Worker()
    worker.is_writer = False
    worker.machine.after_epoch(True, EPOCHS)
    worker.machine.save_result(lambda: pytest.fail("the result was captured"))
    assert worker.written == []


@pytest.mark.parametrize(
    ("progress", "calls"),
    [((0, 3, True), ["write alone"]), ((0, 2, True), ["complete"]), (None, [])],
)
def test_a_worker_that_gives_up_saves_only_a_consistent_state(progress, calls):
    worker = Worker(save_freq=2)
    worker.machine.after_step(2)
    worker.calls.clear()
    worker.machine.give_up(progress)
    assert worker.calls == calls


def test_any_worker_that_gives_up_in_validation_saves_the_last_step():
    worker = Worker()
    worker.is_writer = False
    worker.train_until_validation()
    worker.machine.give_up(None)
    worker.machine.close()
    assert worker.positions == [(0, STEPS)]


def test_giving_up_keeps_the_checkpoint_of_a_peers_sigterm():
    worker = Worker(save_freq=2)
    take = worker.take

    def take_for_signal(team, request):
        taken = take(team, request)
        return taken._replace(plan=taken.plan._replace(is_for_signal=True))

    worker.take = take_for_signal
    worker.machine.after_step(2)
    worker.machine.after_step(3)
    worker.now = 10 * SIGNAL_SKEW_SECONDS
    worker.machine.give_up((0, 3, True))
    assert worker.positions == [(0, 2)]


def test_the_machine_does_not_import_tensorflow():
    code = f"import sys, {SaveMachine.__module__}; assert 'tensorflow' not in sys.modules"
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)
