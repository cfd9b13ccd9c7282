"""Computes the size of an update's all-reduces, with and without compression."""

from collections.abc import Sequence

from tf_syncdist.propagation.slices import ITEM_BYTES, TensorSpec
from tf_syncdist.step.compression.settings import FACTOR_DTYPE, LowRankCompression, matrix_shape

_COMPRESSIBLE = ("float32", "float16", "bfloat16")


def dense_bytes(specs: Sequence[TensorSpec], compression: str | None = None) -> int:
    """Returns the size of the dense tensors, as they are or with "bfloat16" or "low_rank"."""
    return sum(_size(spec, compression) for spec in specs if not spec.by_rows)


def _size(spec: TensorSpec, compression: str | None) -> int:
    if compression is None or spec.dtype not in _COMPRESSIBLE:
        return spec.elements * ITEM_BYTES[spec.dtype]
    if compression == "low_rank":
        rank = LowRankCompression().rank
        if matrix := matrix_shape(spec.shape, rank):
            return rank * sum(matrix) * ITEM_BYTES[FACTOR_DTYPE]
        return spec.elements * ITEM_BYTES["float32"]
    return spec.elements * ITEM_BYTES[compression]
