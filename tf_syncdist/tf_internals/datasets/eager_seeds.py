"""Seeds the random operations that a program executes eagerly, and no others.

Workers must agree on what a program shuffles or splits before training. `tf.random.set_seed` would
achieve that, but it also reaches every traced function: each one numbers its operations from zero,
so two `map(augment)` calls draw the same numbers, and every iterator repeats them. TensorFlow has
no public way to seed eager operations alone, so this module wraps the two functions from which
operations and datasets get their seeds.

This module is loaded together with TensorFlow, so it must not import Keras.
"""

import random
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.cluster.common_seed import LIMIT, PythonGenerator
from tf_syncdist.tf_internals.datasets import resources
from tf_syncdist.tf_internals.early_adapter import (
    DATASET_SEEDS,
    OPERATION_SEEDS,
    context,
)
from tf_syncdist.tf_internals.patching import Patch


class EagerGenerator(PythonGenerator):
    """The generator of the seeds of eager operations. Creating it installs the wrappers."""

    def __init__(self) -> None:
        self._of_operations = random.Random()
        # Separate, so that an eager operation on one worker does not change its later shuffles.
        self._of_datasets = random.Random()
        for patch, seeds in zip(PATCHES, (self._operation_seeds, self._dataset_seeds), strict=True):
            patch.replacement = seeds
            patch.install()
        resources.record_handles()

    @property
    def _random(self) -> Any:
        """The generator in use: TensorFlow's own one if the program has set a global seed."""
        return self._of_operations if global_seed() is None else context()._rng

    @property
    def is_seeded(self) -> bool:
        return global_seed() is not None

    @property
    def stems_from_seed(self) -> bool:
        return self.is_seeded

    def seed(self, seed: int) -> None:
        super().seed(seed)
        self._of_datasets.seed(f"datasets {seed}")

    def _operation_seeds(self, original: Callable, op_seed: Any) -> tuple:
        if op_seed is None and tf.executing_eagerly() and global_seed() is None:
            return _pair(self._of_operations)
        return original(op_seed)

    def _dataset_seeds(self, original: Callable, seed: Any) -> tuple:
        if seed is not None or not tf.executing_eagerly():
            return original(seed)
        if global_seed() is None:
            first, second = (tf.constant(n, tf.int64) for n in _pair(self._of_datasets))
        else:
            first, second = original(None)
        # The dataset keeps this tensor; see `nodes.has_explicit_seed`.
        first.tf_syncdist_is_implicit = True
        return first, second


def global_seed() -> int | None:
    """Returns the seed that the program gave to `tf.random.set_seed`, which has no getter."""
    seed = context()._seed
    return None if seed is None else int(seed)


def _pair(generator: random.Random) -> tuple[int, int]:
    return generator.randrange(1, LIMIT), generator.randrange(1, LIMIT)


_REASON = "No public function seeds eager operations without also seeding traced ones."
# `EagerGenerator` supplies the replacements.
PATCHES = [
    Patch(module, "get_seed", lambda original, seed: original(seed), _REASON)
    for module in (OPERATION_SEEDS, DATASET_SEEDS)
]
