"""Tells whether a program has seeded a Mersenne Twister, such as that of Python's `random`.

Seeding mixes a key into the generator's 624 words. A program's key is short and gets repeated,
whereas the operating system supplies 624 random words. The mixing and the drawing can be inverted.
"""

import itertools
from collections.abc import Sequence

_WORDS, _OFFSET, _MATRIX = 624, 397, 0x9908B0DF
_TOP, _MASK = 2**31, 2**32 - 1
# Limits the time. Some libraries draw a few numbers when they are imported.
_MAX_BLOCKS = 8


def has_short_key(state: Sequence[int]) -> bool:
    """Returns whether a state stems from a program's seed, after at most a few thousand draws."""
    words = list(state[:_WORDS])
    for _ in range(_MAX_BLOCKS):
        if len(set(_key_of(words))) < _WORDS // 2:
            return True
        if words[0] == _TOP:
            # Seeding leaves this first word, so no number has been drawn.
            return False
        words = _previous_block(words)
    return False


def _key_of(words: Sequence[int]) -> list[int]:
    """Inverts both passes of `init_by_array`, except for the first words, which they mix twice."""
    initial = [*itertools.accumulate(range(1, _WORDS), _next_initial, initial=19650218)]
    mixed = [(words[i] + i) ^ _spread(words[i - 1], 1566083941) for i in range(_WORDS)]
    return [
        (mixed[i] - (initial[i] ^ _spread(mixed[i - 1] & _MASK, 1664525))) & _MASK
        for i in range(4, _WORDS)
    ]


def _next_initial(word: int, index: int) -> int:
    return (_spread(word, 1812433253) + index) & _MASK


def _spread(word: int, factor: int) -> int:
    return ((word ^ (word >> 30)) * factor) & _MASK


def _previous_block(words: Sequence[int]) -> list[int]:
    """Inverts the twist, which joins the top bit of each word with the other bits of the next."""
    found = list(words)

    def joined_at(index: int) -> int:
        twisted = found[index] ^ found[(index + _OFFSET) % _WORDS]
        is_odd = twisted >> 31
        return ((twisted ^ (_MATRIX * is_odd)) << 1 | is_odd) & _MASK

    for index in reversed(range(_WORDS)):
        found[index] = joined_at(index) & _TOP | joined_at(index - 1) & (_TOP - 1)
    return found
