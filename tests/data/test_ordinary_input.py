"""Input and callbacks as people write them give the result of plain Keras."""

import importlib.util
import textwrap

import pytest

from ..multi_worker import comparison
from ..multi_worker.harness import Jobs, run_job

CASES = (
    "set_shape",
    "ensure_shape",
    "loaded",
    "children",
    "exiting_fork",
    "files_after_epochs",
    "files_after_batches",
)
TORCH_CASES = ("torch_loader", "torch_processes")
JOBS = comparison.jobs_for({2: CASES})


@pytest.mark.parametrize("case", CASES)
def test_weights_and_logs_are_those_of_plain_keras(jobs, case):
    comparison.assert_equals_plain_keras(jobs, 2, case)


@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs torch")
def test_an_unseeded_torch_loader_gives_each_example_once_per_epoch(tmp_path_factory):
    job = Jobs("ordinary_input.py", tmp_path_factory, comparison.jobs_for({2: TORCH_CASES}))["2"]
    for case in TORCH_CASES:
        assert job.common(case, "weights") == pytest.approx([3.0] * 24)
        assert not comparison.warnings_of(job, case)


def test_a_spawned_child_that_imports_the_script_again_does_not_join_the_job(tmp_path):
    script = """
        import json, multiprocessing, pathlib
        import tf_syncdist

        strategy = tf_syncdist.SyncReplicasStrategy(connect_timeout_seconds=100.0)

        def count_workers():
            return strategy.num_workers

        if __name__ == "__main__":
            counts = [count_workers()]
            if strategy.worker_index == 1:
                with multiprocessing.get_context("spawn").Pool(1) as pool:
                    counts.append(pool.apply_async(count_workers).get(200))
            path = pathlib.Path(f"worker-{strategy.worker_index}.json")
            path.write_text(json.dumps({"counts": counts}))
    """
    (tmp_path / "script.py").write_text(textwrap.dedent(script))
    assert run_job(tmp_path / "script.py", tmp_path, workers=2).each("counts") == [[2], [2, 1]]
