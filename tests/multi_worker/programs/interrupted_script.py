"""The script of one `Draw`. Its weights record each step's learning rate and examples."""

import itertools
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import interruption_callbacks
import interruption_control
import keras
import numpy as np
import task
import tensorflow as tf
from interruption_grammar import (
    ATTRIBUTES,
    BATCH_SIZE,
    EXAMPLES,
    GLOBALS,
    MAX_STEPS,
    PASS_STEPS,
    Draw,
)

import tf_syncdist

DRAW = Draw(**task.ARGUMENTS["draw"])
OPTIONS = {"": {}, "auto": {"worker_shares": "auto"}, "whole_batches": {"whole_batches": True}}
# Every prediction is below this label, so the gradient of the loss is constant.
LABEL = 100.0
Batch = tuple[np.ndarray, np.ndarray]


class Ledger(keras.layers.Layer):
    """Each step has its own weights, which it increases in proportion to its learning rate."""

    def __init__(self) -> None:
        super().__init__()
        self.rates = self.add_weight((MAX_STEPS,), "zeros", name="rates")
        self.factors = self.add_weight((MAX_STEPS,), "zeros", name="factors")
        self.uses = self.add_weight((MAX_STEPS, EXAMPLES), "zeros", name="uses")
        self.dense, self.gain = keras.layers.Dense(1), 1.0
        # These make the job look at a batch in advance. They do not affect the loss.
        self.unused = [keras.layers.Dropout(0.5)] * (DRAW.random_layer == "model")
        if DRAW.normalization:
            trains = DRAW.normalization == "trainable"
            self.unused.append(keras.layers.BatchNormalization(trainable=trains))

    def build(self, shape: Any) -> None:
        for layer in (self.dense, *self.unused):
            layer.build(shape)

    def call(self, ids: tf.Tensor) -> tf.Tensor:
        step = tf.one_hot(tf.cast(optimizer.iterations, "int32"), MAX_STEPS)
        common = tf.reduce_sum(step * (self.rates + self.factors * tf.convert_to_tensor(factor)))
        uses = tf.reduce_sum(step[:, None] * self.uses, 0)
        examples = tf.one_hot(tf.cast(ids[:, 0], "int32"), EXAMPLES)
        own = tf.reduce_sum(examples * uses, 1, keepdims=True)
        for layer in self.unused:
            own += 0 * layer(tf.ones_like(ids))
        return self.gain * common + own + self.dense(tf.ones_like(ids))


class Subclassed(keras.Model):
    def __init__(self, ledger: Ledger) -> None:
        super().__init__()
        self.ledger = ledger

    def call(self, ids: tf.Tensor) -> tf.Tensor:
        return self.ledger(ids)


def with_annealing(base: type) -> type:
    if DRAW.outside not in ATTRIBUTES:
        return base

    class Annealing(base):
        def train_step(self, data: Any) -> Any:
            logs = super().train_step(data)
            owner = self if DRAW.outside == "model_attribute" else self.layers[-1]
            owner.factor.assign_add(0.125)
            return logs

    return Annealing


def build_model(ledger: Ledger) -> keras.Model:
    if DRAW.model == "sequential":
        return with_annealing(keras.Sequential)([keras.Input((1,)), ledger])
    if DRAW.model == "functional":
        ids = keras.Input((1,))
        return with_annealing(keras.Model)(ids, ledger(ids))
    model = with_annealing(Subclassed)(ledger)
    if DRAW.model == "unbuilt":
        ledger.build((None, 1))
    else:
        model(np.zeros((1, 1), "float32"))
    return model


def new_factor() -> Any:
    if DRAW.outside.startswith("keras"):
        return keras.Variable(1.0, trainable=False, name="loss_factor")
    return tf.Variable(1.0, trainable=False, name="loss_factor") if DRAW.outside else 1.0


def increase_factor() -> None:
    factor.assign(factor.numpy() + 0.125)


def batch_of(ids: np.ndarray) -> Batch:
    return ids[:, None].astype("float32"), np.full((len(ids), 1), LABEL, "float32")


class Batches(keras.utils.PyDataset):
    def __init__(self) -> None:
        super().__init__()
        self.ids, self.level = np.arange(EXAMPLES), 0

    def __len__(self) -> int:
        return PASS_STEPS

    def __getitem__(self, index: int) -> Batch:
        return batch_of(self.ids[index * BATCH_SIZE : (index + 1) * BATCH_SIZE])

    def on_epoch_end(self) -> None:
        self.ids = np.roll(self.ids, self.level**2)


def generate() -> Iterator[Batch]:
    for number in itertools.count():
        # The manual demands a seed for a script's own generator.
        shuffled = np.random.default_rng(number).permutation(EXAMPLES)
        ids = shuffled if DRAW.shuffle else np.arange(EXAMPLES)
        yield from map(batch_of, np.split(ids, PASS_STEPS))


def generated() -> tf.data.Dataset:
    def elements() -> Iterator[Batch]:
        ids = np.random.permutation(EXAMPLES) if DRAW.shuffle else np.arange(EXAMPLES)
        batches = map(batch_of, np.split(ids, PASS_STEPS))
        yield from batches if is_batched else zip(*batch_of(ids), strict=True)

    is_batched = DRAW.data == "generated_batches"
    spec = tf.TensorSpec([None, 1] if is_batched else [1])
    return tf.data.Dataset.from_generator(elements, output_signature=(spec, spec))


def in_python(labels: tf.Tensor) -> tf.Tensor:
    return tf.numpy_function(np.copy, [labels], labels.dtype)


def pipeline() -> tf.data.Dataset:
    if DRAW.data.startswith("generated"):
        data = generated()
    elif DRAW.data == "records":
        records = tf.data.TFRecordDataset(sorted(tf.io.gfile.glob("records-*")))
        data = records.map(lambda record: (tf.strings.to_number(record)[None], [LABEL]))
    elif DRAW.curriculum:
        # Each level selects all examples, in another order.
        ids = np.concatenate([np.roll(np.arange(EXAMPLES), 5 * shift) for shift in range(3)])
        rows = tf.data.Dataset.from_tensor_slices((batch_of(ids), np.arange(len(ids)) // EXAMPLES))
        data = rows.filter(lambda _, group: group == level % 3).map(lambda row, _: row)
    else:
        data = tf.data.Dataset.from_tensor_slices(batch_of(np.arange(EXAMPLES)))
    data = data.shuffle(EXAMPLES) if DRAW.shuffle else data
    data = data.repeat() if DRAW.repeat else data
    data = data if DRAW.data == "generated_batches" else data.batch(BATCH_SIZE)
    if DRAW.random_layer == "pipeline":
        noise = keras.layers.GaussianNoise(1.0)
        data = data.map(lambda ids, labels: (ids, labels + 0 * noise(labels, training=True)))
    elif DRAW.random_layer == "python":
        data = data.map(lambda ids, labels: (ids, tf.ensure_shape(in_python(labels), labels.shape)))
    return data


def input_arguments() -> dict[str, Any]:
    if DRAW.data == "arrays":
        x, y = batch_of(np.arange(EXAMPLES))
        return {"x": x, "y": y, "batch_size": BATCH_SIZE, "shuffle": DRAW.shuffle}
    if DRAW.data == "py_dataset":
        return {"x": Batches(), "shuffle": DRAW.shuffle}
    return {"x": generate() if DRAW.data == "generator" else pipeline(), "shuffle": False}


def write_records() -> None:
    for index, ids in enumerate(np.split(np.arange(EXAMPLES), 6)):
        path = Path(f"records-{index}")
        if not path.exists():
            with tf.io.TFRecordWriter(unfinished := f"unfinished-{strategy.worker_index}") as file:
                for number in ids:
                    file.write(b"%03d" % number)
            Path(unfinished).replace(path)


if DRAW.seeded:
    keras.utils.set_random_seed(1)
strategy = tf_syncdist.SyncReplicasStrategy(
    detection_seconds=60,
    connect_timeout_seconds=150,
    timeout_seconds=300,
    print_report=False,
    **OPTIONS[DRAW.option],
)
interruption_control.stay_absent()
if DRAW.data == "records":
    write_records()

if DRAW.outside.endswith("outside_scope"):
    factor = new_factor()
with strategy.scope():
    if not DRAW.outside.endswith("outside_scope"):
        factor = new_factor()
    optimizer = keras.optimizers.SGD(0.01, momentum=DRAW.momentum)
    ledger = Ledger()
    model = build_model(ledger)
    if DRAW.outside in ATTRIBUTES:
        (model if DRAW.outside == "model_attribute" else ledger).factor = factor
    # Keras has drawn the initializers' seeds, but all runs must start from the same weights.
    ledger.dense.set_weights([np.full((1, 1), 0.5), np.zeros(1)])
    if DRAW.normalization == "unfrozen":
        optimizer.build([*model.trainable_variables, *ledger.unused[-1].weights[:2]])
    model.compile(optimizer, "mae")

callbacks = {name: getattr(interruption_callbacks, name)() for name in DRAW.observers}
if DRAW.rate:
    setter = interruption_callbacks.rate_setter(model, DRAW.rate, DRAW.counter, DRAW.hook)
    callbacks[DRAW.rate] = setter
if DRAW.outside in GLOBALS:
    callbacks["Annealer"] = interruption_callbacks.Annealer(DRAW.hook, increase_factor)
backup = tf_syncdist.callbacks.BackupAndRestore(
    "backups", save_freq=DRAW.save_freq, grace_seconds=120
)
level, histories = tf.Variable(0, dtype="int64"), []
for fit in range(DRAW.fits):
    if fit and DRAW.normalization == "unfrozen":
        ledger.unused[-1].trainable = True
        model.compile(optimizer, "mae")
    arguments = input_arguments()
    if DRAW.curriculum:
        pupil = arguments["x"] if DRAW.data == "py_dataset" else level
        callbacks["Teacher"] = interruption_callbacks.Teacher(pupil)
    history = model.fit(
        **arguments,
        steps_per_epoch=DRAW.steps_per_epoch,
        initial_epoch=fit * DRAW.epochs_per_fit,
        epochs=(fit + 1) * DRAW.epochs_per_fit,
        callbacks=[*callbacks.values(), interruption_control.Interrupter(fit), backup],
        verbose=0,
    )
    histories += history.epoch

results = {name: one.result() for name, one in callbacks.items() if hasattr(one, "result")}
if "EpochLog" in callbacks:
    strategy.barrier()
    results["EpochLog"] = callbacks["EpochLog"].epochs_in("epochs.csv")
final = {
    "ledger": {weight.name: weight.numpy().tolist() for weight in ledger.weights[:3]},
    "steps": int(optimizer.iterations),
    "results": {
        "model": [weight.numpy().item() for weight in ledger.dense.weights],
        # Sums, because the momentum of a single example depends on the order of the input.
        "optimizer": [float(np.sum(variable.numpy())) for variable in optimizer.variables],
        "outside variable": float(tf.convert_to_tensor(factor)),
        "history": histories,
        **results,
    },
}
Path(f"final-{strategy.worker_index}.json").write_text(json.dumps(final))
