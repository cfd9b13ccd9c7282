"""A worker that comes to a fit in progress begins with its epoch, and that fit only."""

import types

import keras
import numpy as np
import pytest

from tf_syncdist.keras_hooks import fit_callbacks
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.worker.decisions import LocalDecisions


@pytest.mark.parametrize("begin, expected", [(2, [2, 3]), (99, []), (None, [0, 1, 2, 3])])
def test_later_fits_begin_as_they_are_told(begin: int | None, expected: list[int]) -> None:
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    x = np.zeros((4, 2), "f4")
    for first, epochs in ((begin, expected), (None, [0, 1, 2, 3])):
        seen: list[int] = []
        events = types.SimpleNamespace(
            begin_fit=lambda *_, first=first: first,
            after_epoch_begin=seen.append,
            after_batch_begin=lambda *_: None,
            after_batch=lambda *_: None,
            after_epoch_end=lambda *_: None,
        )
        stopping = LocalDecisions()
        call = KerasCall("fit", model)
        last = [fit_callbacks.LastCallback(events, fit_callbacks.FirstCallback(events))]
        with fit_callbacks.added(call, [], last), fit_callbacks.stopping_together(model, stopping):
            model.fit(x, x[:, :1], epochs=4, verbose=0, **call.arguments)
        assert seen == epochs
