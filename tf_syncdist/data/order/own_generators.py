"""Finds the random generators that belong to a `PyDataset` or a torch `DataLoader`."""

import json
import random
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np

from tf_syncdist.cluster.common_seed import NumpyGenerator, PythonGenerator, TorchGenerator
from tf_syncdist.data.order.python_code import seeded_generators


class _BitGenerator(PythonGenerator):
    """The source of a `numpy.random.Generator`, whose state is a dict of numbers of any size."""

    def continue_from(self, seed: int) -> None:
        self._random.state = type(self._random)(seed).state

    def get_state(self) -> list[int]:
        return list(json.dumps(self._random.state, default=np.ndarray.tolist).encode())

    def set_state(self, state: Sequence[int]) -> None:
        self._random.state = json.loads(bytes(state))


def of_py_dataset(dataset: keras.utils.PyDataset) -> list[PythonGenerator]:
    found: list[PythonGenerator] = []
    for generator in seeded_generators(dataset):
        if isinstance(generator, np.random.Generator):
            found.append(_BitGenerator(generator.bit_generator))
        elif type(generator) is random.Random:
            found.append(PythonGenerator(generator))
        elif str(generator) == "RandomState(MT19937)":
            found.append(NumpyGenerator(generator))
    return found


def of_loader(loader: Any) -> list[PythonGenerator]:
    owners = (loader, loader.sampler, getattr(loader.batch_sampler, "sampler", None))
    generators = {id(one): one for owner in owners if (one := getattr(owner, "generator", None))}
    return [TorchGenerator(one) for one in generators.values() if hasattr(one, "manual_seed")]
