"""Logs of a program's own, as they are on every worker."""

import keras

from tf_syncdist.worker.metrics import own_logs


def test_the_program_chooses_the_order() -> None:
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.metrics[0].update_state(4.0)
    logs = {"own": 1.0, "loss": 2.0, "last": 3.0}
    found = own_logs.common(model, logs, lambda rest: {key: -rest[key] for key in rest})
    assert [(key, float(value)) for key, value in found.items()] == [
        ("own", -1.0),
        ("loss", 4.0),
        ("last", -3.0),
    ]
