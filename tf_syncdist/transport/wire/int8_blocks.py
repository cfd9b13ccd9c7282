"""float32 values as blocks of seven int8 with a common scale: 8 bytes for 28.

A block is one 64-bit element, so that slices can be cut between any two of them. The scale is a
power of two, as in the OCP Microscaling Formats, so values are rounded by at most 1/127 of the
largest one of their block.
"""

import numpy as np

# How many values are in a block.
VALUES = 7
_NOT_FINITE = -128


def encode(values: np.ndarray) -> np.ndarray:
    """Quantizes float32 values into int8 blocks, padding the last block with zeros."""
    blocks = np.zeros((-(-values.size // VALUES), VALUES), np.float32)
    blocks.reshape(-1)[: values.size] = values
    largest = np.abs(blocks).max(axis=1)
    finite = np.isfinite(largest)
    blocks[~finite] = 0
    # Choose the scale so that the largest magnitude is between 64 and 128 times the scale.
    exponents = np.clip(np.frexp(largest)[1] - 7, 1 + _NOT_FINITE, 127)
    np.rint(np.ldexp(blocks, -exponents[:, None], out=blocks), out=blocks)
    found = np.empty((len(blocks), VALUES + 1), np.int8)
    found[:, :VALUES] = np.clip(blocks, -127, 127, out=blocks)
    found[:, VALUES] = np.where(finite, exponents, _NOT_FINITE)
    return found.view("<u8").reshape(-1)


def decode(blocks: np.ndarray) -> np.ndarray:
    """Dequantizes int8 blocks to float32. A block that had a non-finite value becomes all NaN."""
    parts = np.ascontiguousarray(blocks).view(np.int8).reshape(-1, VALUES + 1)
    exponents = parts[:, VALUES:].astype(np.int32)
    numbers = parts[:, :VALUES].astype(np.float32)
    numbers[exponents[:, 0] == _NOT_FINITE] = np.nan
    with np.errstate(over="ignore"):
        return np.ldexp(numbers, exponents, out=numbers).reshape(-1)
