"""Groups consecutive layers, so that one group's transfer overlaps with another's computation.

Gradient buckets and XLA segments both follow these groups. No I/O or TensorFlow.
"""

from collections.abc import Sequence

# Up to this size, the cost of an all-reduce is in its messages, so it is not divided.
MAX_UNDIVIDED_BYTES = 2 * 2**20
# After the backward pass, one group's upload and download remain. More groups cost CPU time.
NUM_GROUPS = 12
_MIN_GROUP_BYTES = 2**18
# The next forward pass waits for the first group, which is therefore smaller by this factor.
_FIRST_GROUP_DIVISOR = 4


def group_bytes(total_bytes: int, num_groups: int = NUM_GROUPS) -> int:
    """Returns the size at which a group is full."""
    return max(-(-total_bytes // num_groups), _MIN_GROUP_BYTES)


def layer_groups(sizes: Sequence[int], num_groups: int = NUM_GROUPS) -> list[range]:
    """Divides tensors into about `num_groups` consecutive groups; returns their index ranges.

    Args:
        sizes: The bytes of each tensor, in the order of the forward pass.
        num_groups: The number of groups for tensors of equal size, apart from the first two.
    """
    if sum(sizes) <= MAX_UNDIVIDED_BYTES:
        return [range(len(sizes))] if sizes else []
    full = group_bytes(sum(sizes), num_groups)
    limit = full // _FIRST_GROUP_DIVISOR
    groups: list[range] = []
    start = filled = 0
    for index, size in enumerate(sizes):
        # A bias stays with its kernel. Small layers must not wait for a large one that follows.
        is_minor = 8 * size < limit
        is_full = filled - sizes[start] >= limit if is_minor else filled + size / 2 > limit
        if filled and is_full:
            groups.append(range(start, index))
            start, filled, limit = index, 0, min(2 * limit, full)
        filled += size
    return [*groups, range(start, len(sizes))]
