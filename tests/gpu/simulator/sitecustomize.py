"""With this folder on PYTHONPATH, every process gets the GPUs that CUDA_VISIBLE_DEVICES lists.

TensorFlow is imported only when the program asks for it, so launchers and aggregators stay small.
"""

import importlib.machinery
import os
import sys

import simulated_gpu


class _InstallingLoader(importlib.machinery.SourceFileLoader):
    def exec_module(self, module):
        super().exec_module(module)
        visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")
        simulated_gpu.install(sum(name.isdecimal() for name in visible))


class _TensorFlowFinder:
    def find_spec(self, name, path=None, target=None):
        if name != "tensorflow":
            return None
        spec = importlib.machinery.PathFinder.find_spec(name, path)
        spec.loader = _InstallingLoader(name, spec.origin)
        return spec


sys.meta_path.insert(0, _TensorFlowFinder())
