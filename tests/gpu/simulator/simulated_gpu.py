"""Gives TensorFlow GPUs that compute on the CPU. tests/README.md says what they can show."""

import ctypes
import functools
import hashlib
import importlib.metadata
import os
import platform
import shutil
import subprocess
from pathlib import Path
from typing import NamedTuple

# The C++ code depends on a private memory layout of this release.
TENSORFLOW_VERSION = "2.22.1"

_SOURCE = Path(__file__).with_suffix(".cc")
_BUILD_SECONDS = 600
# XlaPlatformInfoFromDevice, which must see a CPU, so that XLA uses its CPU compiler.
_XLA_CHOICE = "_ZN10tensorflow25XlaPlatformInfoFromDeviceEPNS_10DeviceBaseE"


class Event(NamedTuple):
    """A kernel or a copy.

    Attributes:
        kind: "kernel", "xla", "collective", "to_gpu", "to_host" or "between_gpus". For a kernel's
            input in the wrong memory, "not_on_gpu" or "not_on_host".
        size: The tensor's bytes.
        description: The operation's type and name, or the tensor's dtype. For a collective, the
            device and the key that its counterparts on the other devices share.
    """

    kind: str
    size: int
    description: str


def why_unavailable() -> str:
    """Returns why GPUs cannot be simulated on this machine, or an empty string."""
    if (platform.system(), platform.machine()) != ("Linux", "x86_64"):
        return "the simulated GPU needs Linux on x86-64, where TensorFlow has GPU kernels"
    try:
        version = importlib.metadata.version("tensorflow")
    except importlib.metadata.PackageNotFoundError:
        version = "another package, such as tensorflow-cpu"
    if version != TENSORFLOW_VERSION:
        return f"the simulated GPU needs tensorflow {TENSORFLOW_VERSION}, not {version}"
    return "" if shutil.which("g++") else "the simulated GPU needs g++"


def build() -> Path:
    """Returns the shared library, which is compiled once and then cached."""
    key = hashlib.sha256(_SOURCE.read_bytes() + TENSORFLOW_VERSION.encode()).hexdigest()[:12]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "tf_syncdist_tests")
    library = cache / f"simulated_gpu-{key}.so"
    if not library.exists():
        import tensorflow as tf

        cache.mkdir(parents=True, exist_ok=True)
        partial = library.with_suffix(f".{os.getpid()}")
        command = ["g++", "-w", "-shared", "-fPIC", "-DNDEBUG", str(_SOURCE), "-o", str(partial)]
        command += [*tf.sysconfig.get_compile_flags(), *tf.sysconfig.get_link_flags()]
        subprocess.run(command, check=True, timeout=_BUILD_SECONDS)
        partial.replace(library)
    return library


@functools.cache
def _library() -> ctypes.CDLL:
    library = ctypes.CDLL(str(build()))
    library.take_events.restype = ctypes.c_char_p
    return library


def install(count: int) -> None:
    """Adds `count` GPUs. Call it once, before TensorFlow lists its devices."""
    import tensorflow as tf

    tensorflow = ctypes.CDLL(os.path.join(tf.sysconfig.get_lib(), "libtensorflow_cc.so.2"))
    _library().install(count, tensorflow[_XLA_CHOICE])


def take_events(keep_recording: bool = True) -> list[Event]:
    """Returns the events since the previous call. The first call starts the recording."""
    lines = (
        line.split("\t") for line in _library().take_events(keep_recording).decode().splitlines()
    )
    return [Event(kind, int(size), description) for kind, size, description in lines]
