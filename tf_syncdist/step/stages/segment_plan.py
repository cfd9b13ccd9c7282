"""Assigns the operations of a forward and backward pass to segments. No TensorFlow.

A compiled function starts when all of its inputs are ready, and returns all outputs at once. So the
forward pass is cut before each group of layers, whose update may still be in flight, and the
backward pass after each group's gradients. The cuts depend only on the graph.
"""

import bisect
import itertools
from collections.abc import Sequence
from typing import NamedTuple


class Node(NamedTuple):
    """An operation. Nodes refer to each other by their index in a topologically sorted list.

    Attributes:
        inputs: The nodes whose outputs it uses.
        after: Further nodes that must be executed before it.
        is_bound: Whether its outputs must stay within one segment.
    """

    inputs: tuple[int, ...] = ()
    after: tuple[int, ...] = ()
    is_bound: bool = False


class LayerGroup(NamedTuple):
    """Consecutive layers.

    Attributes:
        readers: The nodes that use their variables.
        gradients: The nodes that compute the gradients of those variables.
    """

    readers: Sequence[int]
    gradients: Sequence[int]


def assign_segments(nodes: Sequence[Node], groups: Sequence[LayerGroup]) -> list[int]:
    """Returns the segment of each node, from 0 on. No node depends on a later segment.

    Args:
        nodes: The operations, in the order in which they were traced.
        groups: The layers, in the order of the forward pass.
    """
    order, ends = _gradients_first(nodes, groups)
    places = {node: place for place, node in enumerate(order)}
    first_reads = (min((places[n] for n in g.readers if n in places), default=0) for g in groups)
    # The first group's segment includes everything before it.
    wanted = {*itertools.islice(first_reads, 1, None), *ends}
    # The remaining nodes run as early as possible, so that their inputs need not be kept.
    places = _with_remaining(nodes, places)
    blocked = _blocked_cuts(nodes, places)
    cuts = sorted(cut for cut in wanted if 0 < cut < len(order) and cut not in blocked)
    return [bisect.bisect_right(cuts, places[node]) for node in range(len(nodes))]


def _gradients_first(
    nodes: Sequence[Node], groups: Sequence[LayerGroup]
) -> tuple[list[int], list[int]]:
    """Orders the nodes on which gradients depend, so that the last group's are ready first.

    Returns:
        That order, and for each group the number of nodes after which its gradients are ready.
    """
    order: list[int] = []
    ends: list[int] = []
    seen: set[int] = set()
    for group in reversed(groups):
        needed, pending = [], list(group.gradients)
        while pending:
            if (node := pending.pop()) not in seen:
                seen.add(node)
                needed.append(node)
                pending += [*nodes[node].inputs, *nodes[node].after]
        order += sorted(needed)
        ends.append(len(order))
    return order, ends


def _with_remaining(nodes: Sequence[Node], ordered: dict[int, int]) -> dict[int, int]:
    """Gives the other nodes, such as those of metrics, the place of a node that they adjoin."""
    places = dict(ordered)
    for number, node in enumerate(nodes):
        known = [places[n] for n in (*node.inputs, *node.after) if n in places]
        if number not in places and known:
            places[number] = max(known)
    # What depends on no placed node, such as the read of a metric, goes with its first user.
    first_use: dict[int, int] = {}
    last = max(len(ordered) - 1, 0)
    for number in reversed(range(len(nodes))):
        place = places.setdefault(number, first_use.get(number, last))
        for source in (*nodes[number].inputs, *nodes[number].after):
            first_use[source] = min(first_use.get(source, place), place)
    return places


def _blocked_cuts(nodes: Sequence[Node], places: dict[int, int]) -> set[int]:
    """Returns the places before which a cut would separate a bound node from a user."""
    last_use: dict[int, int] = {}
    for number, node in enumerate(nodes):
        for source in node.inputs:
            if nodes[source].is_bound:
                last_use[source] = max(last_use.get(source, 0), places[number])
    return {cut for node, last in last_use.items() for cut in range(places[node] + 1, last + 1)}
