"""Trains a model with an embedding whose gradients travel as the arguments say."""

import hashlib

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.step.runtime.step_exchanges import StepExchanges

BATCH_SIZE = 24
STEPS = 8
EPOCHS = 2
WORDS = 2000

random = np.random.RandomState(3)
words = random.randint(0, 40, (BATCH_SIZE * STEPS, 6))
targets = np.sin(words).sum(1, keepdims=True).astype("float32")


def build(**options: object) -> keras.Model:
    keras.utils.set_random_seed(2)
    model = keras.Sequential(
        [
            keras.Input((6,), dtype="int32"),
            keras.layers.Embedding(WORDS, 8),
            keras.layers.Flatten(),
            keras.layers.Dense(16, activation="tanh"),
            keras.layers.Dense(1),
        ]
    )
    model.compile(keras.optimizers.SGD(0.05, momentum=0.9, **options), "mse")
    return model


def train(model: keras.Model) -> dict[str, object]:
    data = tf.data.Dataset.from_tensor_slices((words, targets)).batch(BATCH_SIZE)
    history = model.fit(data, epochs=EPOCHS, verbose=0).history
    weights = [w.numpy() for w in model.weights]
    return {
        "weights_sha256": hashlib.sha256(b"".join(w.tobytes() for w in weights)).hexdigest(),
        "weights": [w.tolist() for w in weights[1:]],
        "embedding": weights[0][:40].tolist(),
        "untouched": float(np.abs(weights[0][40:]).sum()),
        "loss": history["loss"],
    }


def most_sent(model: keras.Model) -> int:
    """Trains a few steps, and returns how many bytes this worker gives in one of them at most."""
    sent, send = {0: 0}, StepExchanges.send

    def counting(self: StepExchanges, step, used, way, buckets, arrays: list, *more):
        sent[step.number] = sent.get(step.number, 0) + sum(a.nbytes for a in arrays)
        return send(self, step, used, way, buckets, arrays, *more)

    StepExchanges.send = counting
    model.fit(words[: 4 * BATCH_SIZE], targets[: 4 * BATCH_SIZE], batch_size=BATCH_SIZE, verbose=0)
    StepExchanges.send = send
    return max(sent.values())


def main() -> None:
    if task.ARGUMENTS.get("plain"):
        task.write(0, train(build()))
        return
    given = task.ARGUMENTS["strategy"]
    strategy = tf_syncdist.SyncReplicasStrategy(**(task.patience() | given))
    with strategy.scope():
        model = build()
    results = train(model)
    if task.ARGUMENTS.get("measures"):
        for options in ({"global_clipnorm": 1.0}, {"gradient_accumulation_steps": 2}):
            with strategy.scope():
                model = build(**options)
            results |= {f"sent_with_{name}": most_sent(model) for name in options}
    task.write(strategy.worker_index, results)


main()
