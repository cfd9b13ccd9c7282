"""Groups consecutive layers, so that one group's transfer overlaps with another's computation.

Gradient buckets and XLA segments both follow these groups. No I/O or TensorFlow.
"""

from collections.abc import Sequence

from tf_syncdist.propagation.link_speed import UNMEASURED, LinkSpeed

# After the backward pass, one group's upload and download remain. More groups cost CPU time.
NUM_GROUPS = 12
# The next forward pass waits for the first group, which is therefore smaller by this factor.
_FIRST_GROUP_DIVISOR = 4


def group_bytes(total_bytes: int, num_groups: int, link: LinkSpeed) -> int:
    """Returns the size at which a group is full."""
    return max(-(-total_bytes // num_groups), link.min_group_bytes)


def layer_groups(
    sizes: Sequence[int], num_groups: int = NUM_GROUPS, link: LinkSpeed = UNMEASURED
) -> list[range]:
    """Divides tensors into about `num_groups` consecutive groups; returns their index ranges.

    Args:
        sizes: The bytes of each tensor, in the order of the forward pass.
        num_groups: The number of groups for tensors of equal size, apart from the first two.
        link: Decides how small a group may be.
    """
    if sum(sizes) <= link.undivided_bytes:
        return [range(len(sizes))] if sizes else []
    full = group_bytes(sum(sizes), num_groups, link)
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
