"""Cases in which the order of the input, or its random numbers, could differ from one process.

Each case returns what this worker has seen. Without a cluster, the program is plain Keras.
"""

import contextlib
import ctypes
import io
import json
import os
import resource
import tempfile
import time
import warnings

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

Data = tf.data.Dataset
TASK = json.loads(os.environ.get("TF_CONFIG", "{}")).get("task")
WORKER = 0 if TASK is None else TASK["index"]
plain = tf.autograph.experimental.do_not_convert
seen = []
TWENTY_PASSES = {"epochs": 2, "steps_per_epoch": 40}


class Recorder(keras.layers.Layer):
    def call(self, rows, training=False):
        def record(rows):
            seen.append(rows[:, 0].tolist())
            return np.int64(0)

        if not training:
            return rows
        with tf.control_dependencies([tf.numpy_function(record, [rows], tf.int64)]):
            return tf.identity(rows)

    def compute_output_shape(self, shape):
        return shape


def batches(numbers, size=8):
    return numbers.map(plain(lambda n: (tf.cast([n], tf.float32), 0.0))).batch(size)


def fit(*args, **options):
    """Returns the batches that this worker has trained on."""
    seen.clear()
    model.fit(*args, verbose=0, **options)
    return list(seen)


def own_data(dataset):
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    return dataset.with_options(options)


def as_lists(dataset):
    return [batch.numpy().tolist() for batch in dataset]


def distributed(dataset):
    return strategy.experimental_distribute_dataset(dataset) if strategy else dataset


def peak_megabytes():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024


def map_large_blocks():
    """Has glibc map each large block on its own, so that the peak counts live records only.

    On the heap, small tensors split the blocks of freed records. That adds up to 100 MB at random,
    in plain Keras as well.
    """
    mmap_threshold = -3
    if mallopt := getattr(ctypes.CDLL(None), "mallopt", None):
        mallopt(mmap_threshold, 2**17)


def large_records():
    map_large_blocks()
    with tempfile.NamedTemporaryFile() as file:
        with tf.io.TFRecordWriter(file.name) as writer:
            writer.write(bytes(2**20))
        records = tf.data.TFRecordDataset([file.name] * 600)
        before = peak_megabytes()
        fit(batches(records.map(tf.strings.length), 300))
        parsed = records.map(plain(lambda r: (tf.io.decode_raw(r, tf.float32)[:1], 0.0)))
        fit(parsed.shuffle(600).batch(16))
    return peak_megabytes() - before


def windows_of_a_series():
    series = np.ones((8_000_000, 1), "float32")
    windows = keras.utils.timeseries_dataset_from_array(
        series, series[1:, 0], 1, sequence_stride=100_000, batch_size=24
    )
    before = peak_megabytes()
    fit(windows.map(plain(lambda x, y: (x[:, 0], y))))
    return peak_megabytes() - before


def unrelated_pipeline():
    draws = [Data.range(4).map(plain(lambda _: tf.random.uniform(()))) for _ in range(2)]
    return [value for each in (*draws, *draws) for value in as_lists(each)]


def eager_split():
    shuffled = Data.range(20).shuffle(20, reshuffle_each_iteration=False)
    return [tf.random.shuffle(tf.range(20)).numpy().tolist(), as_lists(shuffled)]


def seeded_history():
    data = batches(Data.range(32).shuffle(32, seed=1))
    if WORKER == 0:
        next(iter(data))
    first = fit(data, epochs=3)
    if WORKER == 0:
        model.evaluate(data, verbose=0)
    return first + fit(data, epochs=2)


def finite_repeats():
    def shuffled():
        return Data.range(16).shuffle(16, seed=6)

    pipelines = [batches(shuffled()).repeat(2), batches(shuffled().repeat(2).repeat(2))]
    return [batch for data in pipelines for batch in fit(data, epochs=2)]


def cache_filled_on_the_chief():
    data = batches(Data.range(32).shuffle(32, seed=2)).cache()
    if WORKER == 0:
        next(iter(data))
        list(data)
    return fit(data, epochs=2)


def endless_with_a_reading_callback():
    data = batches(Data.range(32).shuffle(32).repeat())
    read = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: WORKER or next(iter(data)))
    return fit(data, epochs=6, steps_per_epoch=4, callbacks=[read])


def two_readers_of_one_shuffle():
    numbers = Data.range(32).shuffle(32).repeat()
    halves = [numbers.filter(plain(lambda n, k=k: n % 2 == k)).prefetch(20) for k in range(2)]
    return fit(batches(Data.choose_from_datasets(halves, Data.range(2).repeat())), **TWENTY_PASSES)


def preview_of_a_distributed_dataset():
    data = distributed(Data.range(32).shuffle(32).batch(8))
    if WORKER == 0:
        next(iter(data))
    return as_lists(data) + as_lists(data)


def distributed_in_each_epoch():
    data = Data.range(32).shuffle(32, seed=4).batch(8)
    return [batch for _ in range(3) for batch in as_lists(distributed(data))]


def loop_in_a_function():
    data = distributed(Data.range(32).shuffle(32, seed=5).batch(8))

    @tf.function
    def epoch():
        found = tf.TensorArray(tf.int64, 0, dynamic_size=True)
        for batch in data:
            found = found.write(found.size(), batch)
        return found.stack()

    return [batch for _ in range(3) for batch in as_lists(epoch())]


def python_draws():
    def draw(_):
        number = tf.numpy_function(lambda: np.float32(np.random.rand()), [], tf.float32)
        return tf.ensure_shape(number, ())

    np.random.seed(0)
    drawn = fit(batches(Data.range(31).map(plain(draw), 2)), epochs=2)
    return {"drawn": drawn, "afterwards": np.random.rand()}


def shuffling_generator():
    def generate():
        for rows in np.random.permutation(32).reshape(4, 8, 1).astype("float32"):
            yield rows, rows[:, 0]

    np.random.seed(1)
    if WORKER == 0:
        np.random.rand(5)
    return fit(generate())


def filter_behind_python_threads():
    def draw(number):
        time.sleep(0.002 * ((number + WORKER) % 2))
        return np.random.rand() < 0.7

    def with_choice(number):
        return number, tf.ensure_shape(tf.numpy_function(draw, [number], tf.bool), ())

    chosen = Data.range(96).map(plain(with_choice), 4).filter(plain(lambda _, is_kept: is_kept))
    with contextlib.redirect_stderr(io.StringIO()) as messages:
        seen = fit(batches(chosen.map(plain(lambda number, _: number)).take(48)))
    return {"seen": seen, "messages": messages.getvalue()}


def auto_shard_off():
    return fit(own_data(batches(Data.range(64).shuffle(64))), steps_per_epoch=8)


def dataset_function():
    def shuffled(context):
        return batches(Data.range(64).shuffle(64)).repeat()

    def sharded(context):
        data = Data.range(64).shuffle(64)
        return batches(data.shard(context.num_input_pipelines, context.input_pipeline_id))

    distribute = strategy.distribute_datasets_from_function
    # Without `steps_per_epoch`, the same examples on all workers would be an error.
    return [
        fit(distribute(shuffled), epochs=2, steps_per_epoch=8),
        fit(distribute(sharded), epochs=2),
    ]


def iterator_checkpoint():
    iterator = iter(distributed(Data.range(24).batch(4)))
    try:
        tf.train.Checkpoint(iterator=iterator).save(f"input-{WORKER}")
    except ValueError as error:
        return str(error)


def different_seeds():
    data = batches(Data.range(96).shuffle(96, seed=WORKER, reshuffle_each_iteration=False))
    try:
        fit(data.map(plain(lambda x, y: (x + x[::-1], y))), epochs=2)
    except ValueError as error:
        return str(error)


warnings.simplefilter("ignore")
name = task.ARGUMENTS.get("strategy", "SyncReplicasStrategy")
options = task.patience() if name == "SyncReplicasStrategy" else {"connect_timeout_seconds": 100.0}
strategy = TASK and getattr(tf_syncdist, name)(**options)
with strategy.scope() if strategy else contextlib.nullcontext():
    model = keras.Sequential([keras.Input((1,)), Recorder(), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.0), "mse")
fit(batches(Data.range(8)))
task.write(WORKER, {case: globals()[case]() for case in task.ARGUMENTS["cases"]})
