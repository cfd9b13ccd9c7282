"""Names the sections into which `sources/trial_split.py` splits the first pass over a source."""

import enum


class Section(enum.IntEnum):
    """Which elements of a pass are read. Checkpoints store the value."""

    WHOLE = 0
    HEAD = 1
    REST = 2
