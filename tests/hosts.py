"""What tests use of the benchmarks: several hosts on this machine."""

import importlib.machinery
import importlib.util
import sys
from pathlib import Path

# Not from the path: with the checkout on it, `tf_syncdist` would mean that one.
for name in ("benchmarks", "examples"):
    if name not in sys.modules:
        spec = importlib.machinery.PathFinder.find_spec(name, [str(Path(__file__).parents[1])])
        sys.modules[name] = importlib.util.module_from_spec(spec)

from benchmarks.hosts.namespaces import DEVICE, Hosts, why_not  # noqa: E402

__all__ = ["DEVICE", "Hosts", "why_not"]
