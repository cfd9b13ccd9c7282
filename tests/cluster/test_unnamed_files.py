"""Memory files work on builds of Python that were compiled against old system headers."""

import subprocess
import sys

from ..multi_worker.harness import environment

# conda-forge's Python 3.11 lacks these names.
PROGRAM = """
import fcntl, os
for module in (fcntl, os):
    for name in dir(module):
        if "SEAL" in name or name.startswith(("MFD_", "memfd_")):
            delattr(module, name)

from tf_syncdist.cluster import failed_tasks
from tf_syncdist.transport.wire.shared_segment import Segment

segment = Segment.create(100)
segment.data[:] = 7
print(Segment.open(segment.offer).data.sum(), os.get_inheritable(segment.offer.fd))
with failed_tasks.shared_list() as variables:
    failed_tasks.note(variables, "host:1")
    print(failed_tasks.has_joined(variables, "host:1"))
"""


def test_shared_memory_and_the_list_of_failed_tasks_work_on_a_portable_python():
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=100)
    assert done.stdout.split() == ["700", "False", "True"], done.stderr
