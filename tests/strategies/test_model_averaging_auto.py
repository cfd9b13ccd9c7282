"""The number of learners that a fit finds out by itself, and arguments that cannot be."""

import itertools
import re
import threading
import time
import warnings
from typing import Any

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist import ModelAveragingStrategy
from tf_syncdist.cutoff import BackupWorkers
from tf_syncdist.strategies.learners import learner_tuning
from tf_syncdist.tf_internals import devices

from .averaging import BATCH, X, Y, close, fit

pytestmark = pytest.mark.timeout(240)


class Waiting(keras.layers.Layer):
    """Waits for a device that other learners do not use meanwhile."""

    # How many wait at the same time: now, and at most so far.
    waiting = most = 0
    lock = threading.Lock()

    def call(self, inputs: tf.Tensor, training: bool = False) -> tf.Tensor:
        if not training or not tf.is_symbolic_tensor(inputs):
            return inputs

        def wait() -> np.float32:
            with Waiting.lock:
                Waiting.waiting += 1
                Waiting.most = max(Waiting.most, Waiting.waiting)
            time.sleep(0.01)
            with Waiting.lock:
                Waiting.waiting -= 1
            return np.float32(0)

        return inputs + tf.reshape(tf.numpy_function(wait, [], tf.float32), ())


def noisy() -> keras.Model:
    """Returns a model with all kinds of state."""
    keras.utils.set_random_seed(7)
    layers = [keras.Input((6,)), Waiting(), keras.layers.Dense(5, activation="tanh")]
    layers += [keras.layers.BatchNormalization(momentum=0.5), keras.layers.Dropout(0.3)]
    model = keras.Sequential([*layers, keras.layers.Dense(1)])
    model.compile(keras.optimizers.Adam(0.01), "mse", metrics=["mae"])
    return model


def trained(strategy: ModelAveragingStrategy) -> list[Any]:
    with strategy.scope():
        model = noisy()
    data = tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH)
    _, history = fit(model, data, epochs=2)
    optimizer = [v.numpy() for v in model.optimizer.variables]
    return [*model.get_weights(), *optimizer, *history.history["loss"], *history.history["mae"]]


def test_the_number_of_learners_follows_from_what_is_measured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """By a clock on which a run takes 2 ms, and 0.8 ms more for each learner."""
    measure = learner_tuning._runs_per_second

    def rate(model: keras.Model, batch: Any, count: int) -> float:
        ticks = itertools.count()
        return measure(model, batch, count, lambda: next(ticks) * (0.002 + 0.0008 * count))

    monkeypatch.setattr(learner_tuning, "_runs_per_second", rate)
    monkeypatch.setattr(Waiting, "most", 0)
    strategy, model = automatic()
    fit(model, X, Y, batch_size=BATCH)
    assert strategy.num_learners == 3
    # Learners do not wait for one another.
    assert Waiting.most > 1


def test_several_steps_are_measured_in_one_execution() -> None:
    """Keras takes only an iterator of tf.data into the function of all steps."""
    for learners in (1, 2):
        iterator = learner_tuning._same_again((X[:BATCH], Y[:BATCH]), learners, by_steps=False)
        assert isinstance(iterator, tf.data.Iterator)


def test_measuring_leaves_no_trace(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pays_until(3, monkeypatch)
    strategy = ModelAveragingStrategy("auto")
    assert strategy.num_learners == 1
    found = trained(strategy)
    learners = strategy.num_learners
    assert learners == 3
    assert strategy.correction == 1 / learners
    expected = trained(ModelAveragingStrategy(learners))
    for value, wanted in zip(found, expected, strict=True):
        close(value, wanted, 1e-5)
    assert strategy.local_report().rounds == 2 * -(-11 // learners)
    printed = capfd.readouterr().err
    check_table(printed, learners)
    assert ("variable TF_NUM_INTRAOP_THREADS=1" in printed) == devices.cuts_operations()


def test_operations_are_cut_unless_somebody_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    if tf.config.list_logical_devices("GPU"):
        pytest.skip("is about CPUs")
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: {0, 1})
    for threads, cut in (("", True), ("0", True), ("2", True), ("1", False), ("one", True)):
        monkeypatch.setenv(devices.INTRAOP_THREADS, threads)
        assert devices.cuts_operations() == cut
    monkeypatch.setenv(devices.INTRAOP_THREADS, "")
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: {0})
    assert not devices.cuts_operations()


def check_table(printed: str, learners: int) -> None:
    """Checks that the table is printed once, and that it is what the rule makes of it."""
    assert printed.count("learners  examples/s    gain") == 1
    rows = re.findall(r"^ +(\d+) +(\d+) +(?:([+-]\d+) %)?( +<- kept)?$", printed, re.MULTILINE)
    assert [int(number) for number, *_ in rows] == list(range(1, len(rows) + 1))
    assert len(rows) == learners + 1
    assert [bool(kept) for *_, kept in rows] == [n == learners for n in range(1, len(rows) + 1)]
    gains = [int(gain) for _, _, gain, _ in rows[1:]]
    assert min(gains[:-1]) >= 10 >= gains[-1]
    for (_, before, *_), (_, after, gain, _) in zip(rows, rows[1:], strict=False):
        assert 100 * (int(after) / int(before) - 1) == pytest.approx(int(gain), abs=1.5)


def test_a_second_fit_does_not_measure_again(
    capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pays_until(3, monkeypatch)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        strategy = ModelAveragingStrategy("auto", correction=0.9)
    with strategy.scope():
        models = [noisy(), noisy()]
    # More learners make it unstable.
    with pytest.warns(UserWarning, match="Received: correction=0.9") as told:
        for model in (*models, models[0]):
            fit(model, X, Y, batch_size=BATCH)
    assert len([w for w in told if "averaging is stable" in str(w.message)]) == 1
    assert capfd.readouterr().err.count("learners  examples/s") == 1
    assert strategy.num_learners == 3 and strategy.correction == 0.9
    assert max(strategy.distances()) > 0


def test_of_data_of_unknown_length_nothing_is_tried(capfd: pytest.CaptureFixture[str]) -> None:
    strategy = ModelAveragingStrategy("auto")
    with strategy.scope():
        model = noisy()
    parts = tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH).filter(lambda x, y: True)
    trace, _ = fit(model, parts, may_end=True)
    assert strategy.num_learners == 1 and trace.runs == 11
    assert "learners_per_device='auto' uses 1 learner, because" in capfd.readouterr().err


def automatic() -> tuple[ModelAveragingStrategy, keras.Model]:
    """Returns a strategy that measures, and a model of it."""
    strategy = ModelAveragingStrategy("auto")
    with strategy.scope():
        return strategy, noisy()


def pays_until(learners: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets more learners not pay, whatever the machine says."""
    measure = learner_tuning._runs_per_second

    def rate(model: keras.Model, batch: Any, count: int) -> float:
        measure(model, batch, count)
        return 100.0 if count <= learners else 1.0

    monkeypatch.setattr(learner_tuning, "_runs_per_second", rate)


def test_learners_for_which_there_is_no_memory_are_not_had(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pays_until(9, monkeypatch)
    measure = learner_tuning._runs_per_second

    def rate(model: keras.Model, batch: Any, count: int) -> float:
        if count == 3:
            raise tf.errors.ResourceExhaustedError(None, None, "no memory")
        return measure(model, batch, count)

    monkeypatch.setattr(learner_tuning, "_runs_per_second", rate)
    strategy, model = automatic()
    fit(model, X, Y, batch_size=BATCH)
    assert strategy.num_learners == 2


def test_workers_must_be_given_the_same() -> None:
    def described(*args: Any, **kwargs: Any) -> str:
        return ModelAveragingStrategy(*args, **kwargs)._described()

    others = [
        described(2),
        described("auto"),
        described(correction=0.1),
        described(central_momentum=0.5),
        described(period=2),
        described(outer_optimizer=keras.optimizers.SGD(1.0)),
    ]
    assert len({described(), *others}) == 7
    assert described() == described(np.int64(1), period=np.int64(1))
    assert described().startswith("ModelAveragingStrategy(learners_per_device=1, correction=None, ")


# Arguments.


@pytest.mark.parametrize(
    ("arguments", "received"),
    [
        ({"learners_per_device": 0}, "learners_per_device=0"),
        ({"learners_per_device": -2}, "learners_per_device=-2"),
        ({"learners_per_device": 1.5}, "learners_per_device=1.5"),
        ({"learners_per_device": True}, "learners_per_device=True"),
        ({"learners_per_device": "many"}, "learners_per_device='many'"),
        ({"learners_per_device": None}, "learners_per_device=None"),
        ({"correction": 0}, "correction=0"),
        ({"correction": -0.1}, "correction=-0.1"),
        ({"correction": float("nan")}, "correction=nan"),
        ({"correction": float("inf")}, "correction=inf"),
        ({"correction": "0.1"}, "correction='0.1'"),
        ({"central_momentum": -0.1}, "central_momentum=-0.1"),
        ({"central_momentum": 1}, "central_momentum=1"),
        ({"central_momentum": float("nan")}, "central_momentum=nan"),
        ({"central_momentum": None}, "central_momentum=None"),
        ({"period": 0}, "period=0"),
        ({"period": 2.0}, "period=2.0"),
        ({"period": True}, "period=True"),
        ({"period": None}, "period=None"),
        ({"outer_optimizer": "sgd"}, "outer_optimizer='sgd'"),
        ({"outer_optimizer": keras.optimizers.Adam()}, "Adam"),
        ({"outer_optimizer": keras.optimizers.SGD(0.0)}, "learning_rate=0.0"),
        ({"outer_optimizer": keras.optimizers.SGD(0.7, clipnorm=1.0)}, "clipnorm"),
        ({"cutoff": BackupWorkers(1)}, "period=1"),
        ({"compression": "int4"}, "int4"),
        ({"transport": "pigeon"}, "pigeon"),
        ({"limit_gbps": -1.0}, "-1"),
    ],
)
def test_arguments_that_cannot_be_are_refused(arguments: dict[str, Any], received: str) -> None:
    with pytest.raises(ValueError, match=re.escape(received)) as refused:
        ModelAveragingStrategy(**arguments)
    (name,) = arguments
    assert name in str(refused.value)


@pytest.mark.parametrize("learners", [2, 4, np.int64(4)])
def test_a_correction_that_overshoots_is_told_with_its_bound(learners: int) -> None:
    bound = 2 / (learners + 1)
    with pytest.warns(UserWarning, match=re.escape(f"2 / (k + 1) = {bound:.3g};")) as told:
        ModelAveragingStrategy(learners, correction=bound + 0.01)
    (warning,) = told
    assert warning.filename == __file__
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        ModelAveragingStrategy(learners, correction=bound - 0.01)
        # One learner in all is not corrected.
        ModelAveragingStrategy(1, correction=1.5)
