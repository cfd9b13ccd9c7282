"""Straggler-tolerant multi-worker training for Keras 3.

Messages and docstrings cite pages of the manual; the command `tf-syncdist docs` prints them.

Names are loaded when they are first used, so that the aggregation service starts without
TensorFlow.
"""

import importlib
from typing import TYPE_CHECKING, Any

from tf_syncdist.cluster import common_seed as _common_seed
from tf_syncdist.cluster.operating_system import reject_windows as _reject_windows
from tf_syncdist.former_modules import register_aliases as _register_aliases
from tf_syncdist.observability.lines import configure_logger as _configure_logger

if TYPE_CHECKING:
    from tf_syncdist import callbacks, cutoff, errors, propagation
    from tf_syncdist.cluster.run_function.caller import run
    from tf_syncdist.loss_weighting.whole_batch import gather_batch
    from tf_syncdist.step.compression.settings import LowRankCompression
    from tf_syncdist.strategies.async_parameter_server import AsyncStrategy
    from tf_syncdist.strategies.elastic_averaging import ElasticAveragingStrategy
    from tf_syncdist.strategies.gossip import GossipStrategy
    from tf_syncdist.strategies.model_averaging import ModelAveragingStrategy
    from tf_syncdist.strategies.resumable_loop import ResumableLoop
    from tf_syncdist.strategies.sync_replicas import SyncReplicasStrategy
    from tf_syncdist.tf_internals.variables import variables_sha256

__version__ = "0.7.0"

__all__ = [
    "AsyncStrategy",
    "ElasticAveragingStrategy",
    "GossipStrategy",
    "LowRankCompression",
    "ModelAveragingStrategy",
    "ResumableLoop",
    "SyncReplicasStrategy",
    "callbacks",
    "cutoff",
    "errors",
    "gather_batch",
    "propagation",
    "run",
    "variables_sha256",
]

_HOMES = {
    "AsyncStrategy": "tf_syncdist.strategies.async_parameter_server",
    "ElasticAveragingStrategy": "tf_syncdist.strategies.elastic_averaging",
    "GossipStrategy": "tf_syncdist.strategies.gossip",
    "LowRankCompression": "tf_syncdist.step.compression.settings",
    "ModelAveragingStrategy": "tf_syncdist.strategies.model_averaging",
    "ResumableLoop": "tf_syncdist.strategies.resumable_loop",
    "SyncReplicasStrategy": "tf_syncdist.strategies.sync_replicas",
    "gather_batch": "tf_syncdist.loss_weighting.whole_batch",
    "run": "tf_syncdist.cluster.run_function.caller",
    "variables_sha256": "tf_syncdist.tf_internals.variables",
}


def __getattr__(name: str) -> Any:
    if name in _HOMES:
        return getattr(importlib.import_module(_HOMES[name]), name)
    if name in __all__:
        return importlib.import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})


def _eager_generator() -> _common_seed.PythonGenerator:
    from tf_syncdist.tf_internals.datasets.eager_seeds import EagerGenerator

    return EagerGenerator()


_reject_windows()
_register_aliases()
_common_seed.common_seed.factories["tensorflow"] = _eager_generator
# Checkpoints identify a generator by its position, so new ones come last.
_common_seed.common_seed.factories["torch"] = _common_seed.TorchGenerator
_common_seed.begin()
_configure_logger()
