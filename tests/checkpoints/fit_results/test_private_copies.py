"""A worker that is out of step loads its own version of a file, and as the chief publishes it."""

from pathlib import Path
from types import SimpleNamespace

import pytest

import tf_syncdist
from tf_syncdist.checkpoints.fit_results import private_copies
from tf_syncdist.keras_hooks.keras_result import KerasResult


@pytest.fixture
def shared(tmp_path):
    path = tmp_path / "best.keras"
    path.write_text("another fold")
    yield path
    private_copies.drop(path)


def loaded(path):
    return Path(private_copies.path_to_read(path)).read_text()


def test_a_copy_is_read_until_the_worker_meets_worker_0(shared):
    Path(private_copies.create(str(shared))).write_text("this fold")
    private_copies.begin_fit(is_with_worker_0=False)
    assert (loaded(shared), shared.read_text()) == ("this fold", "another fold")
    private_copies.begin_fit(is_with_worker_0=True)
    assert loaded(shared) == "another fold"


def test_a_precautionary_copy_hides_nothing_until_it_is_needed(shared):
    failures = []
    Path(private_copies.create(str(shared), lambda: bool(failures))).write_text("this fold")
    private_copies.publish(is_final=False)
    assert loaded(shared) == "another fold"
    failures.append("worker 0")
    assert loaded(shared) == "this fold"


def test_the_chief_publishes_a_copy_only_before_its_own_code_uses_the_file(shared):
    Path(private_copies.create(str(shared))).write_text("this fold")
    private_copies.publish(is_final=True)
    assert shared.rename(shared.with_name("kept.keras")).read_text() == "this fold"
    private_copies.publish(is_final=True)
    assert [path.name for path in shared.parent.iterdir()] == ["kept.keras"]


def test_a_script_that_reads_is_chief_finds_its_own_version_of_the_file(shared):
    strategy = tf_syncdist.SyncReplicasStrategy(print_report=False)
    Path(private_copies.create(str(shared))).write_text("this fold")
    is_chief = strategy.is_chief
    strategy.close()
    assert is_chief and shared.read_text() == "this fold"


@pytest.mark.parametrize(("chief", "content"), [(0, "another fold"), (1, "this fold")])
def test_a_successor_of_worker_0_publishes_at_the_end_of_fit(shared, chief, content):
    def write(paths):
        Path(private_copies.create(*paths)).write_text("this fold")

    saves = SimpleNamespace(paths=[str(shared)], reused_paths=[], write_private_copies=write)
    result = KerasResult.__new__(KerasResult)
    result.callbacks, result.is_training = SimpleNamespace(saves=saves), False
    result._worker = SimpleNamespace(
        session=SimpleNamespace(chief=chief), role=SimpleNamespace(task_index=1)
    )
    result.finish_files(SimpleNamespace(is_staggered=True))
    assert shared.read_text() == content
