"""What benchmarks.gpu reads from a profile, as TensorFlow's profiler writes it on a GPU."""

from pathlib import Path

import pytest
from tensorflow.tsl.profiler.protobuf import xplane_pb2

from .. import hosts  # noqa: F401 - it finds the benchmarks

from benchmarks.gpu import copies as gpu_copies  # isort: skip


def test_copies_of_a_profile(tmp_path: Path) -> None:
    space = xplane_pb2.XSpace()
    for name in ("/device:GPU:0", "/host:CPU"):
        plane = space.planes.add(name=name)
        for number, kind in enumerate(("MemcpyH2D", "MemcpyD2H", "volta_sgemm"), start=1):
            plane.event_metadata[number].name = kind
        plane.stat_metadata[1].name = "memcpy_details"
        text = "kind_src:device kind_dst:pinned size:3000000 dest:0 async:1"
        plane.stat_metadata[2].name = text
        line = plane.lines.add()
        for _ in range(2):
            event = line.events.add(metadata_id=1, duration_ps=4 * 10**9)
            event.stats.add(metadata_id=1, str_value="kind:pageable size:1000000 dest:0 async:1")
        event = line.events.add(metadata_id=2, duration_ps=10**9)
        event.stats.add(metadata_id=1, ref_value=2)
        line.events.add(metadata_id=3, duration_ps=10**12)
    path = tmp_path / "plugins" / "profile" / "now" / "host.xplane.pb"
    path.parent.mkdir(parents=True)
    path.write_bytes(space.SerializeToString())

    found = gpu_copies.read(tmp_path, steps=2)
    assert found["MemcpyH2D"] == pytest.approx({"copies": 1, "megabytes": 1.0, "milliseconds": 4.0})
    assert found["MemcpyD2H"] == pytest.approx(
        {"copies": 0.5, "megabytes": 1.5, "milliseconds": 0.5}
    )
    assert found["MemcpyD2D"]["copies"] == 0
