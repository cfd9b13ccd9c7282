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


def table_specs(sums: Sequence[np.ndarray], tables: Tables) -> dict[int, TensorSpec]:
    """Returns the specs of the sparse sums, by their positions among the tensors."""
    specs: dict[int, TensorSpec] = {}
    for place in sorted(tables):
        dtype, shape = sums[place + 1].dtype.name, (tables[place], *sums[place + 1].shape[1:])
        specs[place - len(specs)] = TensorSpec(dtype, shape, by_rows=True)
    return specs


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
