"""Arithmetic on the sums of an elastic stage. Pure.

The sums are a list of arrays, in which a sparse sum takes two places: its indices, then its rows.
"""

import types
from collections.abc import Mapping, Sequence

import numpy as np

from tf_syncdist.propagation import rows
from tf_syncdist.propagation.slices import TensorSpec

# For the place of each sparse sum's indices, the number of rows in its table.
Tables = Mapping[int, int]
NO_TABLES: Tables = types.MappingProxyType({})


def by_tensor(
    sums: Sequence[np.ndarray], tables: Tables
) -> tuple[list[TensorSpec], list[list[np.ndarray]]]:
    """Groups a flat list of sums by tensor: its spec, and one array (two if sparse)."""
    specs, parts = [], []
    for place, array in enumerate(sums):
        if place - 1 in tables:
            shape = (tables[place - 1], *array.shape[1:])
            specs.append(TensorSpec(array.dtype.name, shape, by_rows=True))
            parts.append([sums[place - 1], array])
        elif place not in tables:
            specs.append(TensorSpec(array.dtype.name, array.shape))
            parts.append([array])
    return specs, parts


def scaled(sums: Sequence[np.ndarray], factor: float, tables: Tables) -> list[np.ndarray]:
    # Arithmetic on 0-d arrays returns NumPy scalars, so the results are converted back.
    return [
        array if factor == 1 or place in tables else np.asarray(array * array.dtype.type(factor))
        for place, array in enumerate(sums)
    ]


def added(
    first: Sequence[np.ndarray], second: Sequence[np.ndarray], tables: Tables
) -> list[np.ndarray]:
    """Adds two lists of partial sums pairwise, merging duplicate rows of sparse tensors."""
    total: list[np.ndarray] = []
    for place in range(len(first)):
        if place in tables:
            both = [rows.Rows(sums[place], sums[place + 1]) for sums in (first, second)]
            total.extend(rows.unique(rows.concatenate(both)))
        elif place - 1 not in tables:
            total.append(np.asarray(first[place] + second[place]))
    return total
