"""Trains a classifier on a folder of images, which has one subfolder for each class.

python -m tf_syncdist.launch --num_workers=2 examples/train_images.py --data_dir=photos

Each worker decodes only its own images. Every host needs the folder under the same path.
"""

import time

import keras
import tensorflow as tf
from absl import app, flags, logging

import tf_syncdist

FLAGS = flags.FLAGS

flags.DEFINE_string("data_dir", None, "Folder with one subfolder per class.", required=True)
flags.DEFINE_enum("model", "small", ["small", "MobileNetV2", "ResNet50"], "The architecture.")
flags.DEFINE_integer("image_size", 96, "Side of the resized images.", lower_bound=32)
flags.DEFINE_integer("epochs", 10, "Number of epochs.", lower_bound=1)
flags.DEFINE_integer("batch_size", 64, "Global batch size.", lower_bound=1)
flags.DEFINE_float("learning_rate", 0.002, "Initial learning rate of Adam.")
flags.DEFINE_float("validation_split", 0.1, "Fraction of the images to hold out.", 0.001, 0.9)
flags.DEFINE_integer("seed", 1, "Seed of the weights, the split and the order.")
flags.DEFINE_bool("cache", True, "Whether to keep the resized images in memory.")
flags.DEFINE_bool("autotune", True, "Whether tf.data tunes its threads and buffers.")
flags.DEFINE_bool("whole_batches", False, "Whether to divide the list of files; see input.md.")
flags.DEFINE_bool("distributed", True, "If false, trains with plain Keras, for comparison.")
flags.DEFINE_string("backup_dir", None, "Folder for checkpoints, from which a rerun resumes.")
flags.DEFINE_string("model_path", None, "Where to save the model, such as model.keras.")


def load_images() -> tuple[tf.data.Dataset, tf.data.Dataset, int]:
    """Returns the training batches, the validation batches, and the number of classes."""
    train, validation = keras.utils.image_dataset_from_directory(
        FLAGS.data_dir,
        image_size=(FLAGS.image_size, FLAGS.image_size),
        batch_size=FLAGS.batch_size,
        validation_split=FLAGS.validation_split,
        subset="both",
        seed=FLAGS.seed,
        verbose=False,
    )
    num_classes = len(train.class_names)
    if FLAGS.cache:
        train = train.cache().shuffle(1000).prefetch(tf.data.AUTOTUNE)
        validation = validation.cache()
    options = tf.data.Options()
    options.autotune.enabled = FLAGS.autotune
    return train.with_options(options), validation.with_options(options), num_classes


def build_model(num_classes: int, steps: int) -> keras.Model:
    shape = (FLAGS.image_size, FLAGS.image_size, 3)
    model = keras.Sequential([keras.Input(shape), keras.layers.Rescaling(1 / 127.5, offset=-1)])
    if FLAGS.model == "small":
        for filters in (8, 16, 32):
            model.add(keras.layers.Conv2D(filters, 3, strides=2, activation="relu"))
        model.add(keras.layers.Flatten())
    else:
        application = getattr(keras.applications, FLAGS.model)
        model.add(application(include_top=False, weights=None, input_shape=shape, pooling="avg"))
    model.add(keras.layers.Dense(num_classes, "softmax"))
    rate = keras.optimizers.schedules.CosineDecay(FLAGS.learning_rate, steps)
    model.compile(
        keras.optimizers.Adam(rate), "sparse_categorical_crossentropy", metrics=["accuracy"]
    )
    return model


def main(_: list[str]) -> None:
    logging.set_verbosity(logging.WARNING)
    if FLAGS.distributed:
        strategy = tf_syncdist.SyncReplicasStrategy(whole_batches=FLAGS.whole_batches)
    else:
        strategy = tf.distribute.get_strategy()
    keras.utils.set_random_seed(FLAGS.seed)
    train, validation, num_classes = load_images()
    with strategy.scope():
        model = build_model(num_classes, steps=FLAGS.epochs * len(train))
    callbacks = []
    if FLAGS.backup_dir:
        callbacks.append(tf_syncdist.callbacks.BackupAndRestore(FLAGS.backup_dir))

    started = time.monotonic()
    history = model.fit(
        train,
        epochs=FLAGS.epochs,
        validation_data=validation,
        callbacks=callbacks,
        shuffle=False,  # The dataset shuffles itself.
        verbose=2,
    )
    if not FLAGS.distributed or strategy.is_chief:
        accuracy, seconds = history.history["val_accuracy"][-1], time.monotonic() - started
        print(f"validation accuracy {accuracy:.4f} after {seconds:.1f} s")
        if FLAGS.model_path:
            model.save(FLAGS.model_path)


if __name__ == "__main__":
    app.run(main)
