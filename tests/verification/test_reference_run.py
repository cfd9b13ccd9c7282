"""The reference run is plain Keras, and stops the script where nothing more can be compared."""

import inspect
import json
from pathlib import Path

import tf_syncdist
from tf_syncdist.verification.comparison.records import ProcessRecord
from tf_syncdist.verification.plans import RunPlan
from tf_syncdist.verification.script.stand_ins import PlainStrategy

from ..multi_worker.harness import fork_server

# The fork server has imported the package already.
_START = """
import runpy, sys
for name in [name for name in sys.modules if name.startswith("tf_syncdist")]:
    del sys.modules[name]
runpy.run_module("tf_syncdist.verification.script.main", run_name="__main__", alter_sys=True)
"""


def test_the_reference_run(tmp_path: Path) -> None:
    plan, log, start = RunPlan(str(tmp_path), max_fits=1), tmp_path / "log", tmp_path / "start.py"
    start.write_text(_START)
    script = Path(__file__).parent / "programs" / "plain_run.py"
    task = {"cluster": {"worker": ["127.0.0.1:1"]}, "task": {"type": "worker", "index": 0}}
    variables = {"TF_CONFIG": json.dumps(task), "TMPDIR": str(tmp_path)}
    arguments = [str(start), plan.encode(), str(script)]
    assert fork_server().start(arguments, variables, tmp_path, log).wait(240) == 1

    record = ProcessRecord.load(plan.process_folder())
    assert record.error.startswith("KeyError: 'the end'\nRaised at plain_run.py:"), log.read_text()
    assert "`verify` may have caused this: it shortens `fit`" in record.error
    (fit,) = record.fits
    assert fit.traits.uncontrolled_draws == ["stateless_multinomial"]
    assert fit.start.keys() == fit.variables.keys()
    assert fit.settings["optimizer.learning_rate"] == "0.01"


def test_the_stand_in_has_all_members_of_the_strategy() -> None:
    members = [name for name, _ in inspect.getmembers(tf_syncdist.SyncReplicasStrategy)]
    assert [n for n in members if not n.startswith("_") and not hasattr(PlainStrategy(), n)] == []
