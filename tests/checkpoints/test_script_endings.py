"""A job deletes its results only after a success, and keeps others within the disk budget."""

import pytest

from .scripts import ACCEPT, RESTORED, backups_in, run

pytestmark = pytest.mark.timeout(900)

SCRIPT = """
import os, sys
import keras, numpy as np, tf_syncdist
from absl import app

strategy = tf_syncdist.SyncReplicasStrategy(connect_timeout_seconds=100, print_report=False)

def fit(*callbacks, rate=0.01):
    with strategy.scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(rate), "mse")
    callbacks = [tf_syncdist.callbacks.BackupAndRestore("backups"), *callbacks]
    model.fit(np.ones((8, 4)), np.ones((8, 1)), epochs=2, verbose=0, callbacks=callbacks)

def pruned_trial():
    try:
        fit(keras.callbacks.LambdaCallback(on_epoch_begin=lambda *_: 1 / 0))
    except ZeroDivisionError:
        pass

for fold in range(2):
    fit()
"""
DELETED, KEPT, SET_ASIDE = (0, 0), (2, 0), (2, 2)
# The script's last line, the number of the launcher's workers, the status, and the outcome.
ENDINGS = {
    "last line": ("pass", 0, 0, DELETED),
    "caught exception": ("pruned_trial()", 0, 0, DELETED),
    "exception": ("raise OSError(28, 'No space left on device')", 0, 1, KEPT),
    "failing exit": ("sys.exit(1)", 0, 1, KEPT),
    "early exit": ("sys.exit()", 0, 0, SET_ASIDE),
    "launcher, absl": ("app.run(lambda argv: pruned_trial())", 2, 0, DELETED),
    "launcher, one worker": ("code = 0; sys.exit(code)", 1, 0, DELETED),
    "launcher, sys.exit": ("sys.exit(3 * strategy.is_chief)", 2, 3, KEPT),
    "launcher, a peer raises": ("assert strategy.is_chief", 2, 1, KEPT),
}


def stored(directory):
    """Returns the number of backups, and how many of them are set aside."""
    return len(backups_in(directory)), len([*directory.glob("backups/*.aside")])


@pytest.mark.parametrize(("line", "workers", "status", "outcome"), ENDINGS.values(), ids=ENDINGS)
def test_the_ending_decides_the_fate_of_the_results(line, workers, status, outcome, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + line)
    log = run(tmp_path, workers=workers, status=status)
    assert stored(tmp_path) == outcome, log
    assert log.count("TF_SYNCDIST_ACCEPT_BACKUPS=1") == (outcome == SET_ASIDE), log


def test_a_script_that_gives_up_after_a_failed_fit_keeps_its_results(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + "pruned_trial(); sys.exit(3)")
    log = run(tmp_path, workers=1, status=3)
    assert stored(tmp_path) == (2, 0) and "TF_SYNCDIST_ACCEPT_BACKUPS=1" not in log, log
    # The launcher repeats the last line of a failed worker.
    log, _, _ = run(tmp_path, workers=1, status=3).partition("Its last output")
    assert log.count(RESTORED) == 2, log


def test_a_typo_after_the_last_call_costs_no_training(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + "prnt('done')")
    run(tmp_path, status=1)
    (tmp_path / "train.py").write_text(SCRIPT + "print('done')")
    assert run(tmp_path).count(RESTORED) == 2
    assert not (tmp_path / "backups").exists()


def test_results_that_are_set_aside_are_restored_only_on_request(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + "sys.exit()")
    run(tmp_path)
    first = backups_in(tmp_path)
    (tmp_path / "train.py").write_text(SCRIPT + "print('done')")
    log = run(tmp_path)
    assert RESTORED not in log and log.count("2 backup(s) of earlier runs are set aside") == 1, log
    assert backups_in(tmp_path) == first
    assert run(tmp_path, variables=ACCEPT).count(RESTORED) == 2
    assert not (tmp_path / "backups").exists()


def test_a_restart_by_the_launcher_restores_the_results(tmp_path):
    (tmp_path / "train.py").write_text(
        SCRIPT + "sys.exit(os.environ['TF_SYNCDIST_RESTARTS'] == '0')"
    )
    log = run(tmp_path, workers=1, flags=["--max_restarts=1"])
    assert log.count(RESTORED) == 2 and stored(tmp_path) == DELETED, log


def test_the_same_run_id_restores_results_that_are_set_aside(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + "sys.argv[1:] or sys.exit()")
    run(tmp_path, variables={"TF_SYNCDIST_RUN_ID": "a"})
    log = run(tmp_path, "again", variables={"TF_SYNCDIST_RUN_ID": "a"})
    assert log.count(RESTORED) == 2 and stored(tmp_path) == DELETED, log


@pytest.mark.parametrize(
    ("line", "workers", "outcome"), [("pass", 2, DELETED), ("sys.exit()", 1, SET_ASIDE)]
)
def test_no_result_stays_usable_where_the_launcher_cannot_reach(line, workers, outcome, tmp_path):
    pytest.importorskip("fsspec")
    settings = {"path": str(tmp_path), "target_protocol": "file"}
    script = SCRIPT.replace('"backups"', '"dir://backups"') + line
    (tmp_path / "train.py").write_text(
        f"import fsspec; fsspec.config.conf['dir'] = {settings}{script}"
    )
    (tmp_path / "backups").mkdir()
    log = run(tmp_path, workers=workers)
    assert stored(tmp_path) == outcome and ("cannot reach" in log) == (outcome == SET_ASIDE), log


SEARCH = """
def interrupt(epoch, logs):
    assert not (epoch and len(rates) == 2 and "INTERRUPT" in os.environ)

# As in a tuner, no loop variable tells the trials apart.
rates = [0.1, 0.2, 0.3][int(os.environ.get("FINISHED", 0)) :]
while rates:
    fit(keras.callbacks.LambdaCallback(on_epoch_begin=interrupt), rate=rates[0])
    rates.pop(0)
"""


def test_the_result_of_a_skipped_trial_is_not_taken_for_an_outdated_one(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.partition("for fold")[0] + SEARCH)
    run(tmp_path, status=1, variables={"INTERRUPT": "1"})
    log = run(tmp_path, variables={"FINISHED": "1"})
    assert "resuming in epoch 2" in log and "outdated" not in log, log
    assert not (tmp_path / "backups").exists()


def test_the_budget_takes_the_oldest_backups_that_are_set_aside(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT + "sys.exit()")
    run(tmp_path)
    oldest, newer = backups_in(tmp_path)
    budget = 1.5 * (tmp_path / "backups" / newer).stat().st_size / 2**30
    log = run(tmp_path, variables={"TF_SYNCDIST_RESULTS_GIB": str(budget)})
    assert f"deleting backups/{oldest}" in log.replace(f"{tmp_path}/", ""), log
    assert stored(tmp_path) == (3, 3) and backups_in(tmp_path)[0] == newer


TUNER = """
import keras_tuner

def build(hp):
    layers = [keras.Input((4,)), keras.layers.Dense(hp.Int("units", 1, 9)), keras.layers.Dense(1)]
    model = keras.Sequential(layers)
    model.compile(keras.optimizers.SGD(0.01), "mse")
    return model

class Interrupt(keras.callbacks.Callback):
    def on_epoch_begin(self, epoch, logs=None):
        if epoch and tuner.oracle.end_order and "INTERRUPT" in os.environ:
            raise SystemExit(143)

tuner = keras_tuner.RandomSearch(build, "loss", 3, seed=1, distribution_strategy=strategy)
callbacks = [tf_syncdist.callbacks.BackupAndRestore("backups"), Interrupt()]
tuner.search(np.ones((8, 4)), np.ones((8, 1)), epochs=2, verbose=0, callbacks=callbacks)
print([trial.status for trial in tuner.oracle.trials.values()])
"""


def test_a_refused_edit_ends_a_tuner_and_fails_no_trial(tmp_path):
    pytest.importorskip("keras_tuner")
    script, text = tmp_path / "train.py", SCRIPT.partition("for fold")[0] + TUNER
    script.write_text(text)
    run(tmp_path, status=143, variables={"INTERRUPT": "1"})
    script.write_text(text.replace("SGD(0.01)", "SGD(0.05)"))
    assert "unfinished training of another experiment" in run(tmp_path, status=1)
    script.write_text(text)
    log = run(tmp_path)
    assert "resuming in epoch 2" in log and str(["COMPLETED"] * 3) in log, log
