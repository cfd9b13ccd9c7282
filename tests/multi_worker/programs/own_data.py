"""Trains on per-worker data of unequal length, and records the examples of each update."""

import contextlib
from pathlib import Path

import keras
import ledger
import task
import tensorflow as tf

import tf_syncdist

BATCH, EPOCHS = 8, 2
SHARDS = (range(10), range(10, 37))
DIRECTORY = Path(task.ARGUMENTS["directory"])

options = {"cutoff": tf_syncdist.cutoff.Deadline(100.0)} if "cutoff" in task.ARGUMENTS else {}
strategy = task.sync_replicas(print_report=False, bucket_bytes=2**20, **options)
model = ledger.compiled(strategy)
own = ledger.examples(SHARDS[strategy.worker_index])


def from_function(examples=own):
    return strategy.distribute_datasets_from_function(
        lambda context: examples.batch(context.get_per_replica_batch_size(BATCH))
    )


def from_files():
    paths = [DIRECTORY / f"shard-{number}.txt" for number in range(len(SHARDS))]
    paths[strategy.worker_index].write_text("\n".join(map(str, SHARDS[strategy.worker_index])))
    task.meet(strategy, "files")
    lines = tf.data.TextLineDataset(list(map(str, paths)))
    examples = lines.map(lambda line: (tf.strings.to_number(line, tf.int32), 0.0))
    return ledger.with_policy(examples.batch(BATCH), "FILE")


def fit(data, model=model, **arguments):
    model.clear()
    model.fit(data, shuffle=False, verbose=0, **({"epochs": EPOCHS} | arguments))
    return {"updates": model.updates()}


def resume(step):
    def interrupt(batch, logs):
        if model.optimizer.iterations == step:
            raise InterruptedError

    def backup():
        return tf_syncdist.callbacks.BackupAndRestore(DIRECTORY / f"backup-{step}", save_freq=1)

    failing = keras.callbacks.LambdaCallback(on_train_batch_begin=interrupt)
    with contextlib.suppress(InterruptedError):
        fit(from_function(), callbacks=[failing, backup()])
    return fit(from_function(), callbacks=[backup()])


def custom_loop(data, validation, steps_per_batch=1, is_traced=False):
    """Evaluates after each epoch, and also within it."""
    with strategy.scope():
        evaluated = keras.metrics.Sum()

    def train(ids, _):
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(-model(ids), global_batch_size=BATCH)
        model.optimizer.apply(tape.gradient(loss, [model.uses.value]), [model.uses])

    @tf.function(reduce_retracing=True)
    def train_step(batch):
        for _ in range(steps_per_batch):
            strategy.run(train, batch)

    @tf.function
    def evaluate():
        for ids, _ in validation:
            strategy.run(lambda ids: evaluated.update_state(tf.ones_like(ids)), (ids,))

    @tf.function
    def traced_epoch():
        for batch in data:
            strategy.run(train, batch)

    def epoch():
        for index, batch in enumerate(data):
            train_step(batch)
            if index in (1, 4):
                evaluate()

    model.clear()
    batches = sum(1 for _ in data)
    for _ in range(EPOCHS):
        traced_epoch() if is_traced else epoch()
        evaluate()
    return {"updates": model.updates(), "batches": batches, "evaluated": float(evaluated.result())}


def loop_over_function(**options):
    validation = from_function(own.take(2 + 3 * strategy.worker_index))
    return custom_loop(from_function(), validation, **options)


def loop_over(dataset):
    distribute = strategy.experimental_distribute_dataset
    return custom_loop(distribute(dataset), distribute(dataset.take(1)))


CASES = {
    "function": lambda: fit(from_function()),
    "function, unknown length": lambda: fit(from_function(own.filter(lambda *_: True))),
    "function, short epochs": lambda: fit(from_function(), steps_per_epoch=4, epochs=2 * EPOCHS),
    "function, executions": lambda: fit(
        from_function(), ledger.compiled(strategy, steps_per_execution=3)
    ),
    "function, XLA": lambda: fit(from_function(), ledger.compiled(strategy, jit_compile=True)),
    "resumed early": lambda: resume(2),
    "resumed late": lambda: resume(5),
    "OFF": lambda: fit(ledger.with_policy(own.batch(BATCH), "OFF")),
    "FILE": lambda: fit(from_files()),
    "loop": loop_over_function,
    "loop, two steps": lambda: loop_over_function(steps_per_batch=2),
    "loop, traced": lambda: loop_over_function(is_traced=True),
    "loop, OFF": lambda: loop_over(ledger.with_policy(own.batch(BATCH), "OFF")),
    "loop, shared": lambda: loop_over(
        ledger.examples(range(37)).filter(lambda *_: True).batch(BATCH)
    ),
}
task.write(strategy.worker_index, {case: CASES[case]() for case in task.ARGUMENTS["cases"]})
