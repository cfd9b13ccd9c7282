"""A state that passes through a file makes a fresh script continue like the original one."""

import collections
import dataclasses
import enum
import functools
import itertools
import random
import time
import tracemalloc
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.checkpoints import state_tree
from tf_syncdist.checkpoints.trainee import Setting
from tf_syncdist.checkpoints.training_state import ScriptState, TrainingState
from tf_syncdist.keras_hooks.resumable_fit import TrainedModel


def new_model():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(3)])
    model.compile("sgd", "mse")
    return model


def begin(*callbacks, model=None):
    model = model or new_model()
    for callback in callbacks:
        callback.set_model(model)
        callback.on_train_begin()
    call = types.SimpleNamespace(arguments={"callbacks": list(callbacks)})
    state = TrainingState(Setting(), TrainedModel(model, call))
    state.begin()
    return state


def stored(state, **options):
    data = state_tree.to_bytes(state.read(**options)._asdict())
    return ScriptState(**state_tree.from_bytes(data))


def train(callback, steps):
    for step in range(steps):
        callback.on_train_batch_end(step)


def rate_of(callback):
    return float(callback.model.optimizer.learning_rate)


class Holder(keras.callbacks.Callback):
    """Keeps a value, which `advance` changes or replaces in each step."""

    def __init__(self, value, advance):
        super().__init__()
        self.value, self.advance = value, advance

    def on_train_batch_end(self, batch, logs=None):
        result = self.advance(self.value)
        self.value = self.value if result is None else result


class Phase(enum.Enum):
    WARM_UP = 1
    DECAY = 2


@dataclasses.dataclass(slots=True)
class Progress:
    step: int = 0

    def advance(self):
        self.step += 1


def add_in_place(arrays):
    for array in arrays:
        array += 1


def advance_phases(phases):
    phases[0][0].advance()
    phases[1] += 1


def draw(generator):
    generator.random()


def count_word(counts):
    counts["word"] += 1


def increase(variables):
    for variable in variables:
        variable.assign_add(1.0)


def increase_lazily(variables):
    variables = variables or [tf.Variable(0.0), keras.Variable(0.0)]
    increase(variables)
    return variables


VALUES = {
    "number": (lambda: 0, lambda n: n + 1),
    "NaN": (lambda: np.nan, lambda x: np.nan_to_num(x) + 1),
    "list": (list, lambda items: items.append({"loss": np.float32(len(items))})),
    "tuple": (tuple, lambda items: (*items, len(items))),
    "set": (set, lambda items: items.add(len(items))),
    "deque": (lambda: collections.deque([0], 2), lambda items: items.append(items[-1] + 1)),
    "Counter": (collections.Counter, count_word),
    "replaced defaultdict": (
        lambda: None,
        lambda old: collections.defaultdict(list, a=[old is None]),
    ),
    "dict that loses a key": (lambda: dict.fromkeys("abcde"), lambda d: d.pop(next(iter(d)))),
    "arrays changed in place": (lambda: [np.zeros(2), np.zeros(50_000, "f4")], add_in_place),
    "bfloat16": (lambda: np.zeros(2, "bfloat16"), lambda array: array + np.ones_like(array)),
    "tensor": (lambda: tf.zeros(2), lambda tensor: tensor + 1),
    "variables": (lambda: [tf.Variable(0.0), keras.Variable(0.0)], increase),
    "variables created in a step": (lambda: None, increase_lazily),
    "enum": (lambda: Phase.WARM_UP, lambda phase: Phase(3 - phase.value)),
    "object with slots": (Progress, Progress.advance),
    "objects in a list": (lambda: [Progress(), Progress()], lambda items: items[1].advance()),
    "objects in nested lists": (lambda: [[Progress()], 0], advance_phases),
    "objects in a list of dicts": (lambda: [{"a": Progress()}], lambda v: v[0]["a"].advance()),
    "metric": (keras.metrics.Sum, lambda metric: metric.update_state(1.0)),
    "Generator": (lambda: np.random.default_rng(0), draw),
    "RandomState": (lambda: np.random.RandomState(0), draw),
    "Random": (lambda: random.Random(0), draw),
}


def describe(value):
    if isinstance(value, list):
        return [*map(describe, value)]
    if isinstance(value, keras.Metric):
        return describe(value.result())
    if isinstance(value, np.ndarray | tf.Tensor | tf.Variable | keras.Variable):
        return type(value), str(value.dtype), np.asarray(value).tolist()
    return type(value), value.random() if hasattr(value, "random") else value


@pytest.mark.parametrize("name", VALUES)
def test_an_attribute_continues_with_its_value_and_type(name):
    create, advance = VALUES[name]
    original, resumed = Holder(create(), advance), Holder(create(), advance)
    state = begin(original)
    train(original, 3)
    snapshot = state.read()
    train(original, 1)
    data = state_tree.from_bytes(state_tree.to_bytes(snapshot._asdict()))
    assert not snapshot.gaps and not begin(resumed).restore(ScriptState(**data))
    train(resumed, 1)
    assert describe(resumed.value) == describe(original.value)


def test_a_container_that_the_script_shares_is_filled_in_place():
    original, losses = Holder([], lambda items: items.append(0.5)), []
    state = begin(original)
    train(original, 2)
    begin(Holder(losses, original.advance)).restore(stored(state))
    assert losses == [0.5, 0.5]


class WarmUp(keras.callbacks.Callback):
    step = 0

    def __init__(self, peak):
        super().__init__()
        self.peak, self.progress = peak, {"peak": peak, "step": 0}

    def on_train_begin(self, logs=None):
        self.half = self.peak / 2

    def on_train_batch_end(self, batch, logs=None):
        self.step += 1
        self.progress["step"] = (self.progress["step"] + 1) % 3
        self.model.optimizer.learning_rate = self.peak * self.step


def test_an_edited_setting_is_not_overwritten():
    original, edited = WarmUp(0.5), WarmUp(2.0)
    state = begin(original)
    train(original, 2)
    begin(edited).restore(stored(state))
    assert (edited.step, edited.peak, edited.half) == (2, 2.0, 1.0)
    assert edited.progress == {"peak": 2.0, "step": 2}


@pytest.mark.parametrize("steps", [0, 3])
def test_a_late_worker_loses_what_its_hooks_have_counted_in_skipped_steps(steps):
    peer, late = WarmUp(1.0), WarmUp(1.0)
    of_peer, own = begin(peer), begin(late)
    train(peer, steps)
    train(late, 1)
    own.restore(stored(of_peer))
    assert (late.step, late.progress["step"]) == (steps, 0)


def test_a_retry_in_the_same_process_keeps_saving_a_restored_value():
    callback, fresh = WarmUp(1.0), WarmUp(1.0)
    first = begin(callback)
    train(callback, 2)
    saved, retry = stored(first), begin(callback)
    retry.restore(saved)
    begin(fresh).restore(stored(retry))
    assert fresh.step == 2


def set_rate(model, progress, batch, logs=None):
    progress.advance()
    model.optimizer.learning_rate = progress.step


def with_closure(model):
    step = 0

    def on_batch_end(batch, logs=None):
        nonlocal step
        step += 1
        model.optimizer.learning_rate = step

    return keras.callbacks.LambdaCallback(on_train_batch_end=on_batch_end)


def with_global(model):
    namespace = {"__name__": __name__, "model": model, "step": 0}
    source = "def hook(batch):\n global step\n step += 1\n model.optimizer.learning_rate = step"
    exec(source, namespace)
    return keras.callbacks.LambdaCallback(on_train_batch_end=namespace["hook"])


def with_default(model):
    def on_batch_end(batch, logs=None, steps=[0]):  # noqa: B006 - the idiom under test
        steps[0] += 1
        model.optimizer.learning_rate = steps[0]

    return keras.callbacks.LambdaCallback(on_train_batch_end=on_batch_end)


def with_partial(model):
    hook = functools.partial(set_rate, model, Progress())
    return keras.callbacks.LambdaCallback(on_train_batch_end=hook)


def with_class_attribute(model):
    class Base(keras.callbacks.Callback):
        step = 0

        def on_train_batch_end(self, batch, logs=None):
            Base.step += 1
            self.model.optimizer.learning_rate = Base.step

    return type("Derived", (Base,), {"__module__": __name__})()


@pytest.mark.parametrize(
    "create", [with_closure, with_global, with_default, with_partial, with_class_attribute]
)
def test_a_callback_that_sets_the_rate_may_count_anywhere(create):
    models = new_model(), new_model()
    original, resumed = map(create, models)
    state = begin(original, model=models[0])
    train(original, 4)
    assert not begin(resumed, model=models[1]).restore(stored(state))
    train(resumed, 1)
    assert rate_of(resumed) == 5


def test_the_list_of_a_callback_that_only_reports_belongs_to_its_process():
    def recorder(rates):
        return keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch: rates.append(batch))

    original, rates = recorder([]), []
    state = begin(original)
    train(original, 2)
    assert not begin(recorder(rates)).restore(stored(state)) and rates == []


class Curriculum(keras.utils.PyDataset):
    def __init__(self):
        super().__init__()
        self.level = self.epochs = 0

    def raise_level(self):
        self.level += 1

    def on_epoch_end(self):
        self.epochs += 1


def test_a_dataset_gets_only_the_attributes_that_a_callback_assigns():
    def teacher(data):
        return keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch: data.raise_level())

    data, resumed = Curriculum(), Curriculum()
    state = begin(original := teacher(data))
    train(original, 2)
    data.on_epoch_end()
    begin(teacher(resumed)).restore(stored(state))
    assert (resumed.level, resumed.epochs) == (2, 0)


class Mined(Curriculum):
    def __init__(self):
        super().__init__()
        self.noise, self.weights = Progress(), np.zeros(2)


def test_a_callback_may_change_a_dataset_in_place_or_through_its_objects():
    def miner(data):
        def on_batch_end(batch):
            data.noise.step += 1 + data.epochs
            data.weights[0] += 1

        return keras.callbacks.LambdaCallback(on_train_batch_end=on_batch_end)

    data, resumed = Mined(), Mined()
    state = begin(original := miner(data))
    train(original, 2)
    data.on_epoch_end()
    assert not begin(miner(resumed)).restore(stored(state))
    assert (resumed.noise.step, resumed.weights[0], resumed.epochs) == (2, 2, 0)


def test_a_value_that_the_datasets_epoch_hooks_would_need_is_named():
    class Sampled(Curriculum):
        def on_epoch_end(self):
            self.resample()

        def resample(self):
            self.rows = range(self.level)

    data = Sampled()
    state = begin(keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: data.raise_level()))
    assert state.read().gaps.describe().startswith("the earlier values of `Sampled.level`. ")


class Saved(WarmUp):
    def get_backup_state(self):
        return self.step

    def set_backup_state(self, state):
        self.step = 10 * state


def test_get_backup_state_has_priority():
    original, resumed = Saved(1.0), Saved(1.0)
    state = begin(original)
    train(original, 2)
    begin(resumed).restore(stored(state))
    assert (resumed.step, resumed.progress["step"]) == (20, 0)


UNSTORABLE = {
    "iterator": (itertools.count, lambda counter: [next(counter), counter][1]),
    "new object": (lambda: None, lambda _: Progress(1)),
    "object in a deque": (lambda: collections.deque([Progress()]), lambda v: v[0].advance()),
    "arrays by object": (lambda: {object(): np.zeros(2)}, lambda v: add_in_place(v.values())),
    "new function": (lambda: None, lambda _: lambda: None),
    "new model": (lambda: None, lambda _: new_model()),
    "wide cycle": (list, lambda items: items.extend({"all": items} for _ in range(100))),
    "cycle": (list, lambda items: items.append(items)),
}


@pytest.mark.parametrize("name", UNSTORABLE)
def test_what_cannot_be_stored_is_named(name):
    create, advance = UNSTORABLE[name]
    original = Holder(create(), advance)
    state = begin(original)
    train(original, 1)
    assert state.read().gaps.describe().startswith("`Holder.value`. ")
    gaps = begin(Holder(create(), advance)).restore(stored(state))
    assert gaps.describe().startswith("`Holder.value`. ")


def test_a_dict_whose_keys_differ_between_processes_is_named():
    original = Holder({1: 0}, lambda counts: counts.update({1: 5}))
    state = begin(original)
    train(original, 1)
    resumed = Holder({2: 0}, original.advance)
    assert begin(resumed).restore(stored(state)).describe().startswith("`Holder.value`. ")
    assert resumed.value == {2: 0}


class Timer(keras.callbacks.Callback):
    steps, last = 0, None

    def on_train_begin(self, logs=None):
        self.deadline = time.monotonic() + 60

    def on_train_batch_end(self, batch, logs=None):
        self.steps, self.last = self.steps + 1, time.monotonic()
        self.model.stop_training = self.last > self.deadline


def test_a_clock_reading_is_restored_like_any_other_number():
    original, resumed = Timer(), Timer()
    state = begin(original)
    train(original, 2)
    saved, own = stored(state), begin(resumed)
    deadline = resumed.deadline
    own.restore(saved)
    assert (resumed.steps, resumed.deadline, resumed.last) == (2, deadline, original.last)


def test_a_clock_of_format_5_is_read_again():
    resumed, now = Timer(), time.monotonic()
    change = "edit", ({"last": ("add", ("clock", "monotonic"))}, [])
    assert not begin(resumed).restore(ScriptState(attributes={("Timer", 0): change}))
    assert now <= resumed.last <= time.monotonic()


ENTRIES = {
    "floats": float,
    "NumPy scalars": np.float32,
    "pairs": lambda step: (step, step / 7),
    "logs": lambda step: {"step": step, "loss": np.float16(step % 9), "best": step % 3 or None},
    "ragged arrays": lambda step: ["train", np.arange(step % 4, dtype="int16")],
}


def described(value):
    if isinstance(value, list | tuple | dict):
        return type(value), [*map(described, value.items() if isinstance(value, dict) else value)]
    return type(value), getattr(value, "dtype", None), np.asarray(value).tolist()


@pytest.mark.parametrize("name", ENTRIES)
def test_a_long_history_is_small_and_exact(name):
    count, entry = 60_000, ENTRIES[name]
    original, resumed = (
        Holder([], lambda items: items.extend(map(entry, range(count)))),
        Holder([], 0),
    )
    state = begin(original)
    train(original, 1)
    data = state_tree.to_bytes(state.read()._asdict())
    assert len(data) < 24 * count
    assert not begin(resumed).restore(ScriptState(**state_tree.from_bytes(data)))
    assert len(resumed.value) == count
    assert described(resumed.value[::997]) == described(original.value[::997])


def test_data_that_a_callback_only_refers_to_is_not_copied_until_it_changes():
    examples = [(np.ones(1000, "float32"), label) for label in range(4000)]
    model = new_model()
    tracemalloc.start()
    state = begin(Holder(examples, len), model=model)
    changes, peak = state.read().attributes, tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert not any(changes.values()) and peak < 2e6
    examples[2345][0][7] = 2
    assert state.read().attributes["Holder", 0]


class Stages(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        model = self.model
        model.stage += 1
        model.scores.append(batch)
        model.notes["last"] = model.layers[0].kind = f"step {batch}"
        model.layers[0].trainable = False
        model.optimizer.momentum /= 2


def staged_model():
    model = new_model()
    model.stage, model.scores, model.notes, model.optimizer.momentum = 1, [], {}, 0.5
    return model


def test_the_plain_values_that_a_callback_sets_on_the_model_are_restored():
    state = begin(original := Stages(), model=staged_model())
    train(original, 2)
    assert not begin(Stages(), model=(model := staged_model())).restore(stored(state))
    assert (model.stage, list(model.scores), dict(model.notes)) == (3, [0, 1], {"last": "step 1"})
    layer = model.layers[0]
    assert (layer.kind, layer.trainable, model.optimizer.momentum) == ("step 1", False, 0.125)


def test_a_callback_that_has_ended_a_fit_starts_afresh_in_its_continuation():
    original, continued = Timer(), Timer()
    state = begin(original)
    train(original, 2)
    begin(continued).restore(stored(state, includes_stoppers=False))
    assert continued.steps == 0


class Anchor(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        self.initial, self.variables = self.model.get_weights(), self.model.trainable_variables


def test_a_copy_of_random_initial_weights_is_restored_but_the_model_is_left_alone():
    original, resumed = Anchor(), Anchor()
    saved, own = stored(begin(original)), begin(resumed)
    kernel = resumed.model.get_weights()[0]
    assert not own.restore(saved)
    np.testing.assert_array_equal(resumed.initial[0], original.initial[0])
    np.testing.assert_array_equal(resumed.model.get_weights()[0], kernel)


def annealed_model(scale, extra=0):
    target = keras.Sequential([keras.Input((2,)), keras.layers.Dense(3, name="target")])

    class Annealed(keras.Sequential):
        def train_step(self, data):
            return self.beta * self.scale * target(data)

    model = Annealed([keras.Input((2,)), keras.layers.Dense(3)])
    model.beta, model.scale = tf.Variable(0.0), tf.Variable(scale)
    model.extra = [tf.Variable(0.0) for _ in range(extra)]
    model.compile("sgd", "mse")
    return model, target


def test_only_the_outside_variables_that_training_has_changed_are_restored():
    (model, target), (resumed, resumed_target) = annealed_model(1.0), annealed_model(2.0)
    state = begin(model=model)
    model.beta.assign(0.5)
    target.weights[0].assign(np.ones((2, 3)))
    assert not begin(model=resumed).restore(stored(state))
    assert (float(resumed.beta), float(resumed.scale)) == (0.5, 2.0)
    np.testing.assert_array_equal(resumed_target.weights[0], np.ones((2, 3)))


def test_a_further_variable_of_the_same_name_is_reported_instead_of_mixed_up():
    (model, _), (edited, _) = annealed_model(1.0), annealed_model(1.0, extra=1)
    state = begin(model=model)
    model.beta.assign(0.5)
    gaps = begin(model=edited).restore(stored(state))
    assert "the variable 'Variable" in gaps.describe()
    assert [float(v) for v in (edited.beta, edited.scale, *edited.extra)] == [0, 1, 0]
