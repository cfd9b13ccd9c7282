"""Trains a matrix factorization on synthetic ratings, with sparse embedding updates.

python -m tf_syncdist.launch --num_workers=2 examples/recommender.py

The step time depends on the batch size, and hardly on `--users` or `--items`.
"""

import keras
import numpy as np
from absl import app, flags, logging

import tf_syncdist

FLAGS = flags.FLAGS

flags.DEFINE_integer("users", 500_000, "Rows of the user table.", lower_bound=1)
flags.DEFINE_integer("items", 50_000, "Rows of the item table.", lower_bound=1)
flags.DEFINE_integer("dimensions", 16, "Size of each embedding.", lower_bound=1)
flags.DEFINE_integer("ratings", 200_000, "Number of ratings to generate.", lower_bound=10)
flags.DEFINE_integer("epochs", 3, "Number of epochs.", lower_bound=1)
flags.DEFINE_integer("batch_size", 1024, "Global batch size.", lower_bound=1)
flags.DEFINE_integer("backup_workers", 0, "Slowest workers to skip per step.", lower_bound=0)
flags.DEFINE_float("learning_rate", 0.1, "Learning rate of Adagrad.")

TRUE_FACTORS = 4


def make_ratings() -> tuple[np.ndarray, np.ndarray]:
    """Returns (user, item) pairs and their ratings. The seed makes them equal on all workers."""
    rng = np.random.default_rng(0)
    columns, factors = [], []
    for count in (FLAGS.users, FLAGS.items):
        # As in real logs, a few users and items account for most ratings.
        ids = rng.permutation(count)[rng.zipf(1.3, FLAGS.ratings) % count]
        columns.append(ids)
        factors.append(rng.normal(size=(count, TRUE_FACTORS))[ids])
    ratings = np.mean(factors[0] * factors[1], axis=1) + rng.normal(0, 0.05, FLAGS.ratings)
    return np.stack(columns, axis=1).astype("int32"), ratings.astype("float32")


def build_model() -> keras.Model:
    pairs = keras.Input((2,), dtype="int32")
    user = keras.layers.Embedding(FLAGS.users, FLAGS.dimensions)(pairs[:, 0])
    item = keras.layers.Embedding(FLAGS.items, FLAGS.dimensions)(pairs[:, 1])
    model = keras.Model(pairs, keras.layers.Dot(axes=1)([user, item]))
    # Adagrad leaves unused rows unchanged. Adam would update both tables in full in every step.
    optimizer = keras.optimizers.Adagrad(FLAGS.learning_rate, initial_accumulator_value=1e-6)
    model.compile(optimizer, "mse", metrics=[keras.metrics.RootMeanSquaredError(name="rmse")])
    return model


def main(_: list[str]) -> None:
    logging.set_verbosity(logging.WARNING)
    strategy = tf_syncdist.SyncReplicasStrategy(backup_workers=FLAGS.backup_workers)
    keras.utils.set_random_seed(1)
    pairs, ratings = make_ratings()
    train, test = slice(len(pairs) // 10, None), slice(len(pairs) // 10)
    with strategy.scope():
        model = build_model()
    model.fit(pairs[train], ratings[train], FLAGS.batch_size, FLAGS.epochs, verbose=2)
    metrics = strategy.evaluate(
        model, pairs[test], ratings[test], batch_size=FLAGS.batch_size, verbose=0, return_dict=True
    )
    if strategy.is_chief:
        print(f"test RMSE: {metrics['rmse']:.3f} (always the mean: {ratings[test].std():.3f})")


if __name__ == "__main__":
    app.run(main)
