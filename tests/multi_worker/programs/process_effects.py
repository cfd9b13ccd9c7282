"""Reports what the package changes in a worker's process: in a `fit`, after it, and after `close`.

The first job in a directory is terminated after one `fit`. The second job restores that `fit`,
runs another one, and reports.
"""

import ast
import atexit
import gc
import importlib.util
import json
import logging
import os
import random
import resource
import signal
import sys
import threading
import time
import warnings
from pathlib import Path

import keras
import numpy as np
import tensorflow as tf

ARGUMENTS = json.loads(sys.argv[1])
DIRECTORY = Path(ARGUMENTS["directory"])
MARK = DIRECTORY / "terminated"
IS_RESTARTED = MARK.exists()
WATCHED = {*sys.stdlib_module_names, "keras", "tensorflow", "numpy", "absl", "grpc"} - {"__main__"}


def import_dependencies():
    """Loads the modules that the package imports, so that the first snapshot has them."""
    package = Path(importlib.util.find_spec("tf_syncdist").origin).parent
    for file in package.rglob("*.py"):
        for node in ast.parse(file.read_text()).body:
            names = [alias.name for alias in node.names] if isinstance(node, ast.Import) else []
            for name in [node.module] if isinstance(node, ast.ImportFrom) else names:
                if name.partition(".")[0] in WATCHED:
                    importlib.import_module(name)
    # These load a helper into their module on the first call.
    random.Random(ast.unparse(ast.Constant(0)))


def is_class(value):
    # `isinstance` would load lazy modules.
    return issubclass(type(value), type)


def functions():
    """Returns the functions, classes and descriptors of each loaded module and of its classes."""
    modules = [m for name, m in list(sys.modules.items()) if name.partition(".")[0] in WATCHED]
    classes = [v for m in modules for v in list(getattr(m, "__dict__", {}).values()) if is_class(v)]
    return {
        id(owner): (
            owner,
            {
                name: value
                for name, value in list(getattr(owner, "__dict__", {}).items())
                if callable(value) or hasattr(type(value), "__get__")
            },
        )
        for owner in (*modules, *classes)
    }


def settings():
    """Returns the other global state, under the names that the manual uses."""
    loggers = {"root": logging.root, **logging.root.manager.loggerDict}
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    found = {
        "sys.meta_path": [*sys.meta_path],
        "sys.path": [*sys.path],
        "sys.path_hooks": [*sys.path_hooks],
        "sys.stdout": (sys.stdout, sys.stderr),
        "sys.settrace": (sys.gettrace(), sys.getprofile()),
        "sys.setswitchinterval": sys.getswitchinterval(),
        "sys.setrecursionlimit": sys.getrecursionlimit(),
        "warnings.filters": [*warnings.filters],
        "gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count(), [*gc.callbacks]),
        "atexit": atexit._ncallbacks(),
        "threading._register_atexit": len(threading._threading_atexits),
        "random": random.getstate(),
        "numpy.random": np.random.get_state()[1].tobytes(),
        "os.chdir": os.getcwd(),
        "os.nice": (os.nice(0), os.sched_getscheduler(0), os.sched_getaffinity(0)),
        "resource.setrlimit": resource.getrlimit(resource.RLIMIT_NOFILE),
        "signal.pthread_sigmask": blocked,
        "tf.config.threading": (
            tf.config.threading.get_inter_op_parallelism_threads(),
            tf.config.threading.get_intra_op_parallelism_threads(),
        ),
        **{number.name: signal.getsignal(number) for number in signal.Signals},
        **os.environ,
    }
    wakeup = signal.set_wakeup_fd(-1)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    found["signal.set_wakeup_fd"] = wakeup
    for name, logger in loggers.items():
        if isinstance(logger, logging.Logger):
            state = (logger.level, logger.propagate, [*logger.handlers], [*logger.filters])
            if state != (logging.NOTSET, True, [], []):
                found[f'logging.getLogger("{name}")'] = state
    return found


def name_of(owner, attribute):
    prefix = f"{owner.__module__}.{owner.__qualname__}" if is_class(owner) else owner.__name__
    return f"{prefix}.{attribute}"


def changes():
    from tf_syncdist.keras_hooks import patches

    table = [*patches.PATCHES, *patches.IMPORT_PATCHES]
    patched = {id(vars(patch.owner)[patch.name]) for patch in table}
    now = settings()
    found = {name for name in {*now, *SETTINGS} if now.get(name) != SETTINGS.get(name)}
    for key, (owner, attributes) in functions().items():
        before = FUNCTIONS.get(key, (owner, attributes))[1]
        for name in {*before, *attributes}:
            value = attributes.get(name)
            if value is not before.get(name):
                found.add("patches.py" if id(value) in patched else name_of(owner, name))
    return sorted(found)


class Observer(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        results["in fit"] = changes()


if IS_RESTARTED and "tf_syncdist" in sys.modules:
    # The fork server has imported it. Without Keras' optional dependencies, a start is faster.
    os.environ["PYTHONPATH"] += os.pathsep + str(Path(__file__).parents[2] / "core_only")
    del os.environ["GRPC_ENABLE_FORK_SUPPORT"]
    os.execv(sys.executable, [sys.executable, *sys.argv])
if IS_RESTARTED:
    import_dependencies()
    FUNCTIONS, SETTINGS = functions(), settings()

import task  # noqa: E402 - it imports the package

import tf_syncdist  # noqa: E402

results = {}
x = np.ones((16, 4), "float32")
strategy = task.sync_replicas()
with strategy.scope():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    model.compile("adam", "mse")
callbacks = [
    tf_syncdist.callbacks.BackupAndRestore(DIRECTORY / "backups"),
    keras.callbacks.ModelCheckpoint(DIRECTORY / "best.keras", save_best_only=True),
]
data = tf.data.Dataset.from_tensor_slices((x, x)).shuffle(16).batch(8)
model.fit(data, validation_data=(x, x), callbacks=callbacks, verbose=0)
if not IS_RESTARTED:
    task.meet(strategy, "trained")
    MARK.touch()
    signal.raise_signal(signal.SIGTERM)
    time.sleep(100)
model.load_weights(DIRECTORY / "best.keras")
results["after restored fit"] = changes()
model.fit(data, validation_data=(x, x), callbacks=[*callbacks, Observer()], verbose=0)
model.predict(x, verbose=0)
results["after fit"] = changes()
strategy.close()
results["after close"] = changes()
task.write(strategy.worker_index, results)
