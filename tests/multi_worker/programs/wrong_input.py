"""Trains on inputs that differ between workers: by mistake, repairably, or on purpose."""

import sys
import time
from pathlib import Path

import keras
import ledger
import numpy as np
import task
import tensorflow as tf

BATCH, COUNT = 24, 240
STEPS = COUNT // BATCH
DIRECTORY = Path(task.ARGUMENTS["directory"])

strategy = task.sync_replicas(print_report=False, bucket_bytes=2**20)
worker = strategy.worker_index
model = ledger.compiled(strategy)
# Stands for an unseeded generator.
own = np.random.default_rng(worker)


def fit(*data, **arguments):
    model.fit(*data, **({"shuffle": False, "verbose": 0, "epochs": 2} | arguments))


def batches_of(ids):
    return ledger.examples(ids).batch(BATCH)


def csv_files(lengths, order=sorted):
    folder = DIRECTORY / f"host-{worker}-{sum(lengths)}-{order.__name__}"
    folder.mkdir(exist_ok=True)
    for number, length in enumerate(lengths):
        lines = (f"{number * 60 + i},0\n" for i in range(length))
        (folder / f"{number}.csv").write_text("".join(lines))
    files = list(order(sorted(map(str, folder.glob("*.csv")))))
    return tf.data.experimental.CsvDataset(files, [tf.int32, tf.float32]).batch(BATCH)


def generated(draw, batched=True):
    def examples():
        ids = draw()
        for part in np.split(ids, len(ids) // BATCH if batched else len(ids)):
            yield ledger.arrays(part) if batched else (part[0], 0.0)

    shape = [None] if batched else []
    spec = tf.TensorSpec(shape, tf.int32), tf.TensorSpec(shape, tf.float32)
    data = tf.data.Dataset.from_generator(examples, output_signature=spec)
    return data if batched else data.map(lambda ids, y: (ids + 0, y)).batch(BATCH)


def endless(draw):
    while True:
        yield from map(ledger.arrays, np.split(draw(), STEPS))


class Batches(keras.utils.PyDataset):
    def __init__(self, begin=lambda ids: ids, end=lambda ids: ids, augment=lambda y: y):
        super().__init__()
        self.ids, self.begin, self.end, self.augment = np.arange(COUNT), begin, end, augment

    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        ids, y = ledger.arrays(self.ids[index * BATCH : (index + 1) * BATCH])
        return ids, self.augment(y)

    def on_epoch_begin(self):
        self.ids = self.begin(self.ids)

    def on_epoch_end(self):
        self.ids = self.end(self.ids)


class Sampled(keras.utils.PyDataset):
    """Its threads draw the numbers of the common generator in another order on each worker."""

    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        time.sleep(0.02 * ((index + worker) % 3))
        return ledger.arrays(np.random.choice(COUNT, BATCH))


def from_function(examples):
    return strategy.distribute_datasets_from_function(lambda _: examples.batch(BATCH // 2))


@tf.function(reduce_retracing=True)
def train_step(batch):
    def step(ids, _):
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(-model(ids), global_batch_size=BATCH)
        model.optimizer.apply(tape.gradient(loss, [model.uses.value]), [model.uses])

    strategy.run(step, batch)


def loop(data):
    for batch in data:
        train_step(batch)


def chief_draws(index=None, logs=None):
    if strategy.is_chief:
        np.random.rand(700)


def in_rounds(fit_round):
    keras.utils.set_random_seed(0)
    for _ in range(2):
        fit_round(np.random.permutation(COUNT))
        chief_draws()


def with_samples(data, hook):
    keras.utils.set_random_seed(0)
    fit(data, callbacks=[keras.callbacks.LambdaCallback(**{hook: chief_draws})], epochs=3)


def labelled(ids):
    return tf.data.Dataset.zip(*map(tf.data.Dataset.from_tensor_slices, ledger.arrays(ids)))


ALL = np.arange(COUNT)
shuffle = np.random.permutation
CASES = {
    # Wrong.
    "one example less": lambda: fit(*ledger.arrays(ALL[worker:]), batch_size=BATCH),
    "fewer steps": lambda: fit(*ledger.arrays(ALL[worker * 50 :]), batch_size=BATCH),
    "missing file": lambda: fit(csv_files([60] * (4 - worker))),
    "truncated file": lambda: fit(csv_files([60, 60, 60, 60 - 40 * worker])),
    "truncated file, endless": lambda: fit(
        csv_files([60, 60, 60, 50 - worker]).unbatch().shuffle(COUNT).batch(BATCH).repeat(),
        steps_per_epoch=STEPS,
    ),
    "one example less, generator": lambda: fit(generated(lambda: ALL[: COUNT - worker], False)),
    "one record less": lambda: fit(csv_files([60, 60, 60, 59 - worker])),
    "shorter generator": lambda: fit(generated(lambda: ALL[: COUNT - BATCH * (1 - worker)])),
    "unsorted files": lambda: fit(csv_files([50] * 4, reversed if worker else sorted)),
    "unseeded split": lambda: fit(*ledger.arrays(own.permutation(47)[:40]), batch_size=BATCH),
    "own shuffle, PyDataset": lambda: fit(Batches(end=own.permutation)),
    "own shuffle, generator": lambda: fit(generated(lambda: own.permutation(COUNT), False)),
    "own shuffle, cached": lambda: fit(batches_of(own.permutation(COUNT)).cache()),
    "own shard": lambda: fit(ledger.examples(ALL).shard(2, worker).batch(BATCH)),
    "distributed": lambda: fit(
        strategy.experimental_distribute_dataset(batches_of(own.permutation(COUNT)))
    ),
    "same data": lambda: fit(from_function(ledger.examples(ALL).repeat()), steps_per_epoch=STEPS),
    "same data, shuffled": lambda: fit(from_function(ledger.examples(ALL).shuffle(COUNT))),
    "same data, augmented": lambda: fit(
        from_function(ledger.examples(ALL).map(lambda ids, y: (ids, y + tf.random.normal([]))))
    ),
    "same data, OFF": lambda: fit(ledger.with_policy(batches_of(ALL), "OFF")),
    # Repaired.
    "permuted arrays": lambda: fit(*ledger.arrays(own.permutation(COUNT)), batch_size=BATCH),
    "permuted pipeline": lambda: fit(labelled(own.permutation(COUNT)).shuffle(9).batch(BATCH)),
    "own seeds": lambda: fit(ledger.examples(ALL).shuffle(COUNT, seed=worker).batch(BATCH)),
    "samples between fits": lambda: in_rounds(
        lambda ids: fit(*ledger.arrays(ids), batch_size=BATCH, epochs=1)
    ),
    "samples between splits": lambda: in_rounds(
        lambda ids: fit(*ledger.arrays(ids[: 2 * BATCH]), batch_size=BATCH, epochs=1)
    ),
    "samples, generator": lambda: with_samples(generated(lambda: shuffle(COUNT)), "on_epoch_begin"),
    "samples, on_epoch_end": lambda: with_samples(Batches(end=shuffle), "on_train_batch_end"),
    "samples, on_epoch_begin": lambda: with_samples(Batches(begin=shuffle), "on_epoch_end"),
    # Correct.
    "augmented": lambda: fit(Batches(augment=lambda y: y + own.integers(2, size=len(y)))),
    "sampled": lambda: fit(endless(lambda: own.choice(COUNT, COUNT)), steps_per_epoch=STEPS),
    "sampled, finite": lambda: fit(Batches(begin=lambda _: own.choice(COUNT, COUNT))),
    "sampled, threads": lambda: fit(Sampled(workers=3)),
    "sampled, own data": lambda: fit(
        from_function(ledger.examples(ALL).shuffle(COUNT).repeat()), steps_per_epoch=STEPS
    ),
    "synthetic": lambda: fit(*ledger.arrays(own.choice(20, COUNT)), batch_size=BATCH),
    "constant": lambda: fit(from_function(ledger.examples(np.ones(COUNT)))),
    # These fail outside of `fit`, and so end the job.
    "loop, same data": lambda: loop(from_function(ledger.examples(ALL))),
    "loop, truncated file": lambda: loop(
        strategy.experimental_distribute_dataset(csv_files([60, 60, 60, 60 - 50 * worker]))
    ),
}


def run(case):
    print(f"case: {case}", file=sys.stderr, flush=True)
    model.clear()
    try:
        CASES[case]()
    except ValueError as error:
        if case.startswith("loop"):
            raise
        return {"error": str(error).partition("\n")[0]}
    return {"updates": model.updates()}


task.write(worker, {case: run(case) for case in task.ARGUMENTS["cases"]})
