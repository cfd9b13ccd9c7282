"""Warnings of Keras are shown by one worker."""

import warnings

import keras
import numpy as np
import pytest

from tf_syncdist.keras_hooks.script_checks import common_warnings


def test_warnings_of_keras_are_held_back_and_others_stay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    shown: list[str] = []
    monkeypatch.setattr(warnings, "showwarning", lambda message, *_: shown.append(str(message)))
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")

    def warn() -> None:
        with warnings.catch_warnings():
            warnings.simplefilter("always")
            # Keras has too little input for two epochs of two steps.
            data = (pair for pair in [(np.ones((1, 2)), np.ones(1))])
            model.fit(data, steps_per_epoch=2, epochs=2, verbose=0)
            warnings.warn("of the program", stacklevel=1)

    warn()
    *of_keras, last = shown
    assert of_keras and last == "of the program"
    shown.clear()
    of_chief = common_warnings.CommonWarnings(lambda *_: None)
    with monkeypatch.context() as patched:
        patched.setattr(warnings, "showwarning", of_chief)
        warn()
    common_warnings.install(holds_back=True)
    own = common_warnings.install(holds_back=True)
    warn()
    assert shown == ["of the program"]
    own.release(of_chief.shown[1:])
    assert shown == ["of the program", of_keras[0]]
