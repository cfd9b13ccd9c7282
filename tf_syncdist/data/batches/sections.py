"""Names the sections into which `sources/trial_split.py` splits the first pass over a source."""

import enum


class Section(enum.IntEnum):
    """Which elements of a pass are read. Checkpoints store the value."""

    WHOLE = 0
    # This head is the first elements despite a later shuffle. Only a resumed pass can have it.
    UNSHUFFLED_HEAD = 1
    UNSHUFFLED_REST = 2
    HEAD = 3
    REST = 4

    @property
    def is_head(self) -> bool:
        return self in (Section.HEAD, Section.UNSHUFFLED_HEAD)

    @property
    def rest(self) -> Section:
        """The section that follows a head."""
        return Section(self + 1)
