"""Asks the kernel to refuse writes outside a folder, for this process and all that it starts.

The overlay covers only the libraries that it hooks. With Landlock, a write by a child program or by
other native code fails instead of changing a file. Python has no binding for these system calls.
"""

import ctypes
import os
import struct

from tf_syncdist.cluster.linux_constants import O_PATH
from tf_syncdist.verification.files.overlay import SYSTEM_FOLDERS

# From linux/landlock.h. These numbers are the same on all architectures that TensorFlow supports.
_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_QUERY_VERSION = 1
_RULE_PATH_BENEATH = 1
_SET_NO_NEW_PRIVILEGES = 38
_WRITE_FILE, _REMOVE_DIRECTORY, _TRUNCATE = 1 << 1, 1 << 4, 1 << 14
# Bits 4 to 13: removing, creating and moving files of every type.
_CHANGE_DIRECTORY = (1 << 14) - (1 << 4)
# Version 1 refuses every move between directories, even inside the folder.
_MIN_VERSION, _TRUNCATE_VERSION = 2, 3


def confine_writes(folder: str) -> bool:
    """Confines the writes of this thread and its future children; returns whether that worked.

    The caller can still remove `folder` itself. The restriction cannot be lifted.
    """
    libc = ctypes.CDLL(None)

    def call(number: int, *arguments: int | bytes | None) -> int:
        words = [ctypes.c_long(a) if isinstance(a, int) else a for a in (number, *arguments)]
        return int(libc.syscall(*words))

    version = call(_CREATE_RULESET, None, 0, _QUERY_VERSION)
    if version < _MIN_VERSION:
        return False
    rights = _WRITE_FILE | _CHANGE_DIRECTORY | (_TRUNCATE if version >= _TRUNCATE_VERSION else 0)
    ruleset = call(_CREATE_RULESET, struct.pack("=Q", rights), 8, 0)
    if ruleset < 0:
        return False
    allowed = dict.fromkeys((folder, *filter(os.path.isdir, SYSTEM_FOLDERS)), rights)
    allowed[os.path.dirname(folder)] = _REMOVE_DIRECTORY
    try:
        for path, access in allowed.items():
            descriptor = os.open(path, O_PATH)
            rule = struct.pack("=Qi", access, descriptor)
            failed = call(_ADD_RULE, ruleset, _RULE_PATH_BENEATH, rule, 0)
            os.close(descriptor)
            if failed:
                return False
        flags = map(ctypes.c_ulong, (1, 0, 0, 0))
        return not (libc.prctl(_SET_NO_NEW_PRIVILEGES, *flags) or call(_RESTRICT_SELF, ruleset, 0))
    finally:
        os.close(ruleset)
