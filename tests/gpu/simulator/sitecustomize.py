"""With this folder on PYTHONPATH, every process gets the GPUs that CUDA_VISIBLE_DEVICES lists.

TensorFlow is imported only when the program asks for it, so launchers and aggregators stay small.
"""

import importlib.machinery
import os
import sys

import simulated_gpu


def _count_visible_gpus():
    return sum(name.isdecimal() for name in os.environ.get("CUDA_VISIBLE_DEVICES", "").split(","))


class _InstallingLoader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        simulated_gpu.install(_count_visible_gpus())


class _TensorFlowFinder:
    def find_spec(self, name, path=None, target=None):
        if name != "tensorflow":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        spec.loader = _InstallingLoader(name, spec.origin)
        return spec


sys.meta_path.insert(0, _TensorFlowFinder())

# This file hides core_only/sitecustomize.py, which otherwise handles `forking_variables()`.
if address := os.environ.get("TF_SYNCDIST_TEST_FORK_SERVER"):
    import fork_on_import

    os.environ["TF_SYNCDIST_TEST_GPUS"] = str(_count_visible_gpus())
    fork_on_import.install(address)
