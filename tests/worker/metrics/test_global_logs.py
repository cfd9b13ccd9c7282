"""Whatever a callback does with a step's logs, it gets their values and never a placeholder."""

import copy
import json
import pickle

import pytest

from tf_syncdist.worker.metrics.global_logs import GlobalLogs

VALUES = {"loss": 2.0, "mae": 1.0}


def updated(logs):
    found = {}
    found.update(logs)
    return found


@pytest.mark.parametrize(
    "read",
    [
        dict,
        updated,
        copy.copy,
        copy.deepcopy,
        lambda logs: {**logs},
        lambda logs: (lambda **values: values)(**logs),
        lambda logs: logs.copy(),
        lambda logs: {} | logs,
        lambda logs: logs | {},
        lambda logs: dict(logs.items()),
        lambda logs: dict(zip(logs, logs.values(), strict=True)),
        lambda logs: {key: logs.get(key) for key in logs},
        lambda logs: {key: logs.pop(key) for key in [*logs]},
        lambda logs: json.loads(json.dumps(logs)),
        lambda logs: pickle.loads(pickle.dumps(logs)),
        lambda logs: json.loads(f"{logs}".replace("'", '"')),
        lambda logs: VALUES if VALUES == logs else None,
    ],
)
def test_every_way_to_read_gives_the_values(read):
    found = read(GlobalLogs(VALUES, lambda keys: VALUES))
    assert type(found) is dict and found == VALUES


def test_only_the_logs_that_are_read_are_computed():
    asked = []
    logs = GlobalLogs(VALUES, lambda keys: asked.append(keys) or VALUES)
    logs["mae"] = logs["rate"] = 5.0
    assert logs and "loss" in logs and len(logs) == 3 and logs.get("other") is None and not asked
    assert logs["loss"] == logs["loss"] == 2.0
    assert (dict(logs), asked) == ({"loss": 2.0, "mae": 5.0, "rate": 5.0}, [["loss"]])
