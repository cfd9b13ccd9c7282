"""What a profile of TensorFlow's says of copies between a GPU and the host."""

from __future__ import annotations

import pathlib
import re
from typing import Any

# As the profiler calls them.
KINDS = {"MemcpyH2D": "to the GPU", "MemcpyD2H": "to the host", "MemcpyD2D": "between GPUs"}


def read(directory: pathlib.Path, steps: int) -> dict[str, dict[str, float]]:
    """Returns number, megabytes and milliseconds of the copies of each kind in a step.

    Args:
        directory: That was given to `tf.profiler.experimental.start`.
        steps: How many steps were profiled.
    """
    from tensorflow.tsl.profiler.protobuf import xplane_pb2

    space = xplane_pb2.XSpace()
    for path in directory.rglob("*.xplane.pb"):
        space.MergeFromString(path.read_bytes())
    found = {kind: {"copies": 0.0, "megabytes": 0.0, "milliseconds": 0.0} for kind in KINDS}
    for plane in space.planes:
        # The host's plane has the calls that ask for a copy.
        if "GPU" not in plane.name:
            continue
        for event in (event for line in plane.lines for event in line.events):
            sums = found.get(plane.event_metadata[event.metadata_id].name)
            if sums is not None:
                sums["copies"] += 1 / steps
                sums["megabytes"] += _size(plane, event) / 1e6 / steps
                sums["milliseconds"] += event.duration_ps / 1e9 / steps
    return found


def _size(plane: Any, event: Any) -> int:
    """Returns the bytes of a copy, which the profiler puts into a text such as `size:4096`."""
    for stat in event.stats:
        if plane.stat_metadata[stat.metadata_id].name == "memcpy_details":
            text = stat.str_value or plane.stat_metadata[stat.ref_value].name
            size = re.search(r"size:(\d+)", text)
            return int(size[1]) if size else 0
    return 0
