"""Finds the files of Fashion-MNIST."""

import os

HELP = "Fashion-MNIST's gzipped IDX files. Default: Debian's copy, or else Keras downloads them."

_DEBIAN_DIRECTORY = "/usr/share/datasets/fashion-mnist"


def directory() -> str:
    if os.path.isdir(_DEBIAN_DIRECTORY):
        return _DEBIAN_DIRECTORY
    import keras

    keras.datasets.fashion_mnist.load_data()
    home = os.environ.get("KERAS_HOME") or os.path.expanduser("~/.keras")
    return os.path.join(home, "datasets", "fashion-mnist")
