"""Fine-tunes a pretrained language model to tell good reviews from bad ones.

    python examples/finetune_text.py
    python -m tf_syncdist.launch --num_workers=2 examples/finetune_text.py

The test reviews use adjectives that are not in the training data, so the model must know them from
pretraining. It needs `pip install '.[pretrained]'`.
"""

import itertools

import keras
import keras_hub
import tensorflow as tf
from absl import app, flags, logging

import tf_syncdist

FLAGS = flags.FLAGS
flags.DEFINE_string(
    "preset",
    "hf://sentence-transformers/all-MiniLM-L6-v2",
    "The pretrained model: a name of KerasHub, or hf:// and a name on Hugging Face.",
)
flags.DEFINE_enum(
    "train",
    "all",
    ["all", "lora", "head"],
    "What to train: all weights, low-rank adapters (LoRA), or only the classification head.",
)
flags.DEFINE_integer("batch_size", 32, "Global batch size, over all workers.")
flags.DEFINE_integer("epochs", 1, "How many epochs to train.")
flags.DEFINE_float("learning_rate", None, "Learning rate; by default one that suits --train.")
flags.DEFINE_string("model_file", None, "File ending with .keras for the trained model, if any.")

LEARNING_RATES = {"all": 1e-4, "lora": 2e-3, "head": 2e-3}
THINGS = "soup film hotel phone book train concert garden lecture bicycle coffee jacket".split()
ENDS = [".", ", and I say so to everybody.", ", as my sister had told me.", " to the end."]
# For each label, the adjectives of the training set and of the test set.
WORDS = {
    0: ("awful terrible boring broken dreadful useless", "horrible disappointing worthless"),
    1: ("wonderful excellent delightful superb lovely reliable", "fantastic brilliant charming"),
}


def reviews(part: int) -> tf.data.Dataset:
    """Returns the batched training set (`part=0`) or test set (`part=1`)."""
    words = [(word, label) for label in WORDS for word in WORDS[label][part].split()]
    found = [
        (f"The {thing} was {word}{end}", label)
        for thing, (word, label), end in itertools.product(THINGS, words, ENDS)
    ]
    texts, labels = zip(*found, strict=True)
    data = tf.data.Dataset.from_tensor_slices((list(texts), list(labels)))
    return data.shuffle(len(texts), seed=1).batch(FLAGS.batch_size)


def build() -> keras.Model:
    """Loads the pretrained model and adds a binary classification head."""
    # By default, texts are padded to 512 tokens, and padding costs as much time as words.
    preprocessor = keras_hub.models.TextClassifierPreprocessor.from_preset(
        FLAGS.preset, sequence_length=24
    )
    model = keras_hub.models.TextClassifier.from_preset(
        FLAGS.preset, num_classes=2, preprocessor=preprocessor
    )
    if FLAGS.train == "lora":
        model.backbone.enable_lora(rank=4)
    elif FLAGS.train == "head":
        model.backbone.trainable = False
    rate = FLAGS.learning_rate or LEARNING_RATES[FLAGS.train]
    model.compile(optimizer=keras.optimizers.AdamW(rate))
    return model


def main(_: list[str]) -> None:
    """Trains, tests and saves."""
    logging.set_verbosity(logging.WARNING)  # The download logs each request.
    strategy = tf_syncdist.SyncReplicasStrategy()
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = build()
    model.fit(reviews(0), epochs=FLAGS.epochs, shuffle=False)  # The dataset does that.
    if strategy.is_chief:
        print(f"test accuracy: {model.evaluate(reviews(1), verbose=0)[1]:.4f}", flush=True)
        if FLAGS.model_file:
            model.save(FLAGS.model_file)
    sha256 = tf_syncdist.variables_sha256(model.weights)
    print(f"worker {strategy.worker_index}: weights_sha256={sha256}", flush=True)


if __name__ == "__main__":
    app.run(main)
