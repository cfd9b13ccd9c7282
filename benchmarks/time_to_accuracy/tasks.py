"""The sizes and hyperparameters of the two tasks, and their data."""

from __future__ import annotations

import dataclasses
import pathlib
from pydoc_data import topics
from typing import NamedTuple

import numpy as np

from examples.mnist_data import read_idx

VOCABULARY = 256
CONTEXT = 32
HEADS = 4
_HELD_OUT_IMAGES = 2000
_HELD_OUT_SEQUENCES = 192


@dataclasses.dataclass(frozen=True)
class Task:
    """A model and its training settings.

    Attributes:
        name: "cnn" or "lm".
        width: Units of the CNN's hidden layer, or the transformer's model dimension.
        depth: Number of convolutions or transformer blocks.
        batch_size: Per-worker batch size.
        steps: Length of the learning rate schedule.
        learning_rate: Center of the tuning grid for synchronous training.
        rank: Rank of low-rank compression.
    """

    name: str
    width: int
    depth: int
    batch_size: int
    steps: int
    learning_rate: float
    rank: int = 8


WIDE = {
    "cnn": Task("cnn", width=192, depth=3, batch_size=192, steps=150, learning_rate=0.006),
    "lm": Task("lm", width=128, depth=2, batch_size=32, steps=150, learning_rate=0.006, rank=16),
}
# Small enough for two cores to compute the gradients of four paced workers.
NARROW = {
    "cnn": Task("cnn", width=48, depth=2, batch_size=32, steps=120, learning_rate=0.02),
    "lm": Task("lm", width=32, depth=1, batch_size=6, steps=120, learning_rate=0.02),
}
BY_PART = {"slow_links": WIDE, "equal_compute": WIDE, "stragglers": NARROW}


class Examples(NamedTuple):
    """Inputs and labels, both as bytes."""

    x: np.ndarray
    y: np.ndarray

    def take(self, indices: np.ndarray | slice | int) -> Examples:
        """Indexes both arrays along their first axis."""
        return Examples(self.x[indices], self.y[indices])


class Data(NamedTuple):
    """Disjoint examples for training, for choosing the learning rate, and for the results."""

    train: Examples
    validation: Examples
    test: Examples


def load_images(directory: str) -> Data:
    """Loads Fashion-MNIST from its gzipped IDX files."""
    train, test = (
        Examples(
            read_idx(pathlib.Path(directory, f"{prefix}-images-idx3-ubyte.gz"), 3),
            read_idx(pathlib.Path(directory, f"{prefix}-labels-idx1-ubyte.gz"), 1),
        )
        for prefix in ("train", "t10k")
    )
    held_out = slice(_HELD_OUT_IMAGES)
    return Data(
        train.take(slice(_HELD_OUT_IMAGES, None)), train.take(held_out), test.take(held_out)
    )


def load_text(path: str | None) -> Data:
    """Cuts a file, by default the Python language reference, into sequences of bytes."""
    if path:
        text = pathlib.Path(path).read_bytes()
    else:
        # Topics repeat paragraphs, which would leak held-out text into the training set.
        paragraphs = "\n\n".join(topics.topics.values()).split("\n\n")
        text = "\n".join(dict.fromkeys(" ".join(p.split()) for p in paragraphs)).encode()
    length, held_out = CONTEXT + 1, _HELD_OUT_SEQUENCES
    if len(text) < (min_bytes := 3 * held_out * length):
        raise ValueError(f"The text needs at least {min_bytes} bytes. Received: {len(text)} bytes.")
    sequences = np.frombuffer(text, np.uint8, len(text) // length * length).reshape(-1, length)
    shuffled = np.random.default_rng(0).permutation(sequences)
    splits = np.split(shuffled, [-2 * held_out, -held_out])
    return Data(*(Examples(split[:, :-1], split[:, 1:]) for split in splits))


def batches(
    train: Examples, steps: int, global_batch_size: int, workers: int, seed: int
) -> list[Examples]:
    """Returns each worker's batches as [step, example, ...], reshuffled in each epoch."""
    generator, count = np.random.default_rng(seed), steps * global_batch_size
    epochs = [generator.permutation(len(train.x)) for _ in range(count // len(train.x) + 1)]
    indices = np.concatenate(epochs)[:count].reshape(steps, workers, -1)
    return [train.take(indices[:, worker]) for worker in range(workers)]


def attention_bias() -> np.ndarray:
    """Returns the causal mask with ALiBi position biases, as [head, query, key]."""
    distance = np.subtract.outer(np.arange(CONTEXT), np.arange(CONTEXT))
    slopes = 0.5 ** np.arange(HEADS).reshape(-1, 1, 1)
    return np.where(distance >= 0, -slopes * distance, -1e9).astype(np.float32)
