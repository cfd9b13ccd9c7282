"""The examples of docs/search.md: two workers try the same, and end with the same records."""

import importlib.util
import re
from pathlib import Path

import pytest

from ..multi_worker.harness import run_job

ROOT = Path(__file__).parents[2]
EXAMPLES = {"optuna": "search_optuna.py", "keras_tuner": "search_keras_tuner.py"}
# Library: what shows the record of a worker.
RECORDS = {
    "optuna": "[(t.params, t.value, t.state.name, t.intermediate_values) for t in study.trials]",
    "keras_tuner": "[(t.hyperparameters.values, t.score) for t in tuner.oracle.trials.values()]",
}
RECORD = """
import json, pathlib
path = pathlib.Path(f"worker-{{strategy.worker_index}}.json")
path.write_text(json.dumps({{"record": repr({})}}))
"""
# What would take longer than CI has, or be a matter of chance.
SHORTER = {
    r"max_trials=4": "max_trials=2",
    r"n_trials=10": "n_trials=3",
    r"epochs=5": "epochs=2",
    r"pruner = .*": """
class OnlyTheSecond(optuna.pruners.BasePruner):
    def prune(self, study, trial):
        return trial.number == 1


pruner = OnlyTheSecond()""",
}


@pytest.mark.parametrize("library", RECORDS)
@pytest.mark.timeout(290)
def test_all_workers_search_alike(library: str, tmp_path: Path) -> None:
    needed = (library, "tensorboard") if library == "keras_tuner" else (library,)
    if missing := [name for name in needed if importlib.util.find_spec(name) is None]:
        pytest.skip(f"needs {missing}")
    assert f"`{EXAMPLES[library]}`" in (ROOT / "docs" / "search.md").read_text()
    program = (ROOT / "examples" / EXAMPLES[library]).read_text()
    for pattern, shorter in SHORTER.items():
        program = re.sub(pattern, shorter, program)
    script = tmp_path / "search.py"
    script.write_text(f"{program}\n{RECORD.format(RECORDS[library])}")
    # As the launcher gives to all workers.
    seed = {"TF_SYNCDIST_SEED": "of the test"}
    record = run_job(script, tmp_path, workers=2, environment=seed).common("record")
    if library == "optuna":
        assert re.findall("COMPLETE|PRUNED", record) == ["COMPLETE", "PRUNED", "COMPLETE"]
