"""Packs a long list of numbers and small containers into a few arrays, and unpacks it exactly.

A history of a million entries would otherwise need several Python calls and JSON objects for each
one. Checkpoints contain these trees, so a change needs a new checkpoint format.
"""

import itertools
import math
import types
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Any

import numpy as np

MIN_ITEMS = 32
"""Packing a shorter list does not pay."""

# Returns a tree for the concatenated values of some arrays of one dtype.
Store = Callable[[Sequence[np.ndarray]], Any]
_NUMBER_KINDS = "biufc"


class NotPackableError(Exception):
    """A list contains a value of another type, or a container that may contain itself."""


def pack(items: Collection[Any], store: Store, has_arrays: bool = False) -> list[Any]:
    """Returns a tree of lists and strings, in which `store` represents the arrays.

    Args:
        items: Numbers, strings, `None`, and lists, tuples and dicts of those.
        store: See `Store`.
        has_arrays: Whether numeric arrays are allowed too.
    """

    def pack_column(column: Collection[Any], is_nested: bool = True) -> list[Any]:
        kinds = list(dict.fromkeys(map(type, column)))
        if len(kinds) != 1:
            groups = ([item for item in column if type(item) is kind] for kind in kinds)
            which = store_counts(map(kinds.index, map(type, column)))
            return ["mixed", which, *(pack_column(group, is_nested) for group in groups)]
        (kind,) = kinds
        if kind in (list, dict) and is_nested and len(set(map(id, column))) < len(column):
            # Flattening a cycle would multiply the items at each level.
            raise NotPackableError
        if kind in (list, tuple):
            return [kind.__name__, store_counts(map(len, column)), pack_column(_flat(column))]
        if kind is dict:
            keys, values = _flat(column), _flat(map(dict.values, column))
            return ["dict", store_counts(map(len, column)), pack_column(keys), pack_column(values)]
        if kind is np.ndarray and has_arrays:
            dtype, *others = {array.dtype for array in column}
            if not others and dtype.kind in _NUMBER_KINDS:
                return ["arrays", store(list(column)), pack_column([a.shape for a in column])]
        return pack_scalars(column, kind)

    def pack_scalars(column: Collection[Any], kind: type) -> list[Any]:
        if kind in (str, types.NoneType):
            indices = {item: index for index, item in enumerate(dict.fromkeys(column))}
            return ["texts", store_counts(map(indices.__getitem__, column)), list(indices)]
        is_python = kind in (bool, float, int)
        if not (is_python or (issubclass(kind, np.generic) and _is_number(kind))):
            raise NotPackableError
        array: np.ndarray = np.fromiter(column, kind, len(column))
        return ["numbers" if is_python else "scalars", store([array])]

    def store_counts(counts: Iterable[int]) -> Any:
        array = np.fromiter(counts, np.int64)
        return store([array.astype(np.min_scalar_type(array.max(initial=0)))])

    try:
        return pack_column(items, is_nested=False)
    except OverflowError, RecursionError:
        raise NotPackableError from None


def unpack(tree: Sequence[Any], load: Callable[[Any], np.ndarray]) -> list[Any]:
    """Inverts `pack`; `load` returns the flat array for a result of `store`."""
    kind, stored, *parts = tree
    array = load(stored)
    if kind in ("numbers", "scalars"):
        return array.tolist() if kind == "numbers" else list(array)
    if kind == "texts":
        return [parts[0][index] for index in array.tolist()]
    readers = [iter(unpack(part, load)) for part in parts]
    if kind == "mixed":
        return [next(readers[index]) for index in array.tolist()]
    if kind == "arrays":
        return list(_split(array, readers[0]))
    items = zip(*readers, strict=True) if kind == "dict" else readers[0]
    container: Any = {"dict": dict, "list": list, "tuple": tuple}[kind]
    return [container(itertools.islice(items, length)) for length in array.tolist()]


def _flat(containers: Iterable[Iterable[Any]]) -> list[Any]:
    return list(itertools.chain.from_iterable(containers))


def _is_number(kind: type) -> bool:
    return np.dtype(kind).kind in _NUMBER_KINDS


def _split(flat: np.ndarray, shapes: Iterable[tuple[int, ...]]) -> Iterator[np.ndarray]:
    end = 0
    for shape in shapes:
        start, end = end, end + math.prod(shape)
        yield flat[start:end].reshape(shape).copy()
