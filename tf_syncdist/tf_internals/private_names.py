"""Checks the private names of TensorFlow and Keras on which this package relies.

Only the modules named `*_adapter.py` import such names, and each use says why no public way exists.
They were tried with TensorFlow 2.22 and Keras 3.12 to 3.16. If another version has moved a name,
the error says which.
"""

from typing import Any

import keras

from tf_syncdist.errors import UnsupportedVersionError
from tf_syncdist.tf_internals.early_adapter import private

if keras.config.backend() != "tensorflow":
    raise UnsupportedVersionError(
        "tf_syncdist requires the Keras backend 'tensorflow', because it is built on "
        f"tf.distribute. Received: the backend {keras.config.backend()!r}. Set the environment "
        'variable KERAS_BACKEND=tensorflow on every task, or "backend" in ~/.keras/keras.json.'
    )


def seam(owner: Any, name: str) -> str:
    """Returns the name of something private, or says that it has moved."""
    private(owner, name)
    return name
