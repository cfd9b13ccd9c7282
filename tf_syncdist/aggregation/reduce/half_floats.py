"""Converts between float32 and the 16-bit formats, with the same bits as IEEE 754 rounding.

NumPy has no bfloat16, and converts float16 one value at a time, which costs more than the halved
transfer saves. These functions use only vectorized operations. Each makes several passes, so the
caller should pass blocks that fit into the cache.
"""

import numpy as np

_SIGN, _MAGNITUDE, _EXPONENT = np.uint32(1 << 31), np.uint32(2**31 - 1), np.uint32(0xFF << 23)
_BFLOAT16_NAN = 0x7FC0

# float16 has 13 fewer bits of fraction than float32, and an exponent bias of 15 instead of 127.
_DROPPED_BITS = 13
_BIAS_DIFFERENCE = np.uint32((127 - 15) << 23)
_MIN_NORMAL = np.float32(2.0**-14)
# This value and all larger ones round to infinity.
_OVERFLOW = np.float32(65520)


def from_bfloat16(values: np.ndarray) -> np.ndarray:
    """Widens bfloat16 values, which are given as uint16."""
    return np.left_shift(values, 16, dtype=np.uint32).view(np.float32)


def to_bfloat16(values: np.ndarray, out: np.ndarray) -> None:
    """Rounds float32 values into an array of uint16, ties to even."""
    bits = values.view(np.uint32)
    rounded = bits >> 16
    rounded &= 1
    rounded += 0x7FFF
    rounded += bits
    np.right_shift(rounded, 16, out=out, casting="unsafe")
    # Rounding could turn a NaN into an infinity.
    if np.isnan(values.max(initial=0)):
        out[np.isnan(values)] = _BFLOAT16_NAN


def from_float16(values: np.ndarray) -> np.ndarray:
    """Widens float16 values."""
    # The signed shift also moves the sign to bit 31.
    signs = np.left_shift(values.view(np.int16), _DROPPED_BITS, dtype=np.int32).view(np.uint32)
    bits = signs & np.uint32(0x7FFF << _DROPPED_BITS)
    bits += _BIAS_DIFFERENCE
    wide = bits.view(np.float32)
    if wide.max(initial=0) >= _OVERFLOW:
        return values.astype(np.float32)
    # A subnormal value has wrongly got a leading 1. This removes it, and is larger for all others.
    subnormal = wide + wide
    subnormal -= _MIN_NORMAL
    np.minimum(wide, subnormal, out=wide)
    signs &= _SIGN
    bits |= signs
    return wide


def to_float16(values: np.ndarray, out: np.ndarray) -> None:
    """Rounds float32 values into an array of float16, ties to even."""
    bits = values.view(np.uint32) & _MAGNITUDE
    magnitudes = bits.view(np.float32)
    if not magnitudes.max(initial=0) < _OVERFLOW:
        with np.errstate(over="ignore", invalid="ignore"):
            out[...] = values
        return
    # Adding 2**13 times a value's leading power of two rounds off its 13 extra bits. The low bits
    # of the sum are then float16's fraction, with the leading 1 of a normal value.
    power = bits & _EXPONENT
    np.clip(power.view(np.float32), _MIN_NORMAL, _OVERFLOW, out=power.view(np.float32))
    power += np.uint32(_DROPPED_BITS << 23)
    magnitudes += power.view(np.float32)
    # The addend's exponent, less that of the smallest addend, completes float16's exponent.
    power -= np.float32(_MIN_NORMAL * 2**_DROPPED_BITS).view(np.uint32)
    power >>= _DROPPED_BITS
    bits += power
    np.bitwise_and(values.view(np.uint32), _SIGN, out=power)
    power >>= 16
    np.bitwise_or(bits, power, out=out.view(np.uint16), casting="unsafe")
