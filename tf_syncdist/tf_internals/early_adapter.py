"""The private parts of TensorFlow that are needed before Keras can be imported.

A worker loads this module at the end of `import tensorflow`, which may happen in the middle of
`import keras`. `private_names.py` says where the other private names are.
"""

import importlib
import sys
from typing import Any

from tf_syncdist.errors import UnsupportedVersionError


def private(owner: Any, name: str) -> Any:
    """Returns a private attribute of a module or an object.

    Raises:
        UnsupportedVersionError: If this version of the library does not have it.
    """
    try:
        return getattr(importlib.import_module(owner) if isinstance(owner, str) else owner, name)
    except ImportError, AttributeError:
        kind = owner if isinstance(owner, type) else type(owner)
        place = owner if isinstance(owner, str) else f"{kind.__module__}.{kind.__name__}"
        library = "TensorFlow" if place.startswith("tensorflow.") else "Keras"
        version = sys.modules[library.lower()].__version__
        raise UnsupportedVersionError(
            f"tf_syncdist uses `{place}.{name}`, which {library} {version} does not have. Install "
            f"a supported version of {library}; see docs/versions.md."
        ) from None


def _module_with(module: str, *names: str) -> Any:
    for name in names:
        private(module, name)
    return sys.modules[module]


# The eager context holds the global seed, which has no public getter, and the generator from which
# eager operations take their own seeds.
context = private("tensorflow.python.eager.context", "context")

# Operations and datasets get their seeds from these modules. No public function seeds eager
# operations without also seeding traced ones.
OPERATION_SEEDS = _module_with("tensorflow.python.framework.random_seed", "get_seed")
DATASET_SEEDS = _module_with("tensorflow.python.data.util.random_seed", "get_seed")

# tf.data creates its shuffle generators and caches through these modules, and hides their handles.
_OPS = "tensorflow.python.ops"
DATASET_OPS = _module_with(f"{_OPS}.gen_dataset_ops", "shuffle_dataset_v3", "cache_dataset_v2")
EXPERIMENTAL_DATASET_OPS = _module_with(f"{_OPS}.gen_experimental_dataset_ops", "random_dataset_v2")
