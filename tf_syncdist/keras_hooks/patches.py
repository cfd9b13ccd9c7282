"""Every function of Keras and TensorFlow that this package replaces, and why.

Creating a strategy installs `PATCHES`. For models of other strategies, and for none, they call the
original; the exceptions are saving, `misplaced_calls.py`, and the iterator of `OneDeviceStrategy`.
`IMPORT_PATCHES` are installed earlier, as soon as a script has imported both this package and
TensorFlow.

Two other changes are not functions: `Model.stop_training` becomes a descriptor (see
`StopTraining`), and `warnings.showwarning` is wrapped (see `common_warnings.py`). Replacements that
last only while a step is traced are made with `replacing.replaced_here`.

The lists below have all effects of the package on a process; a test compares them with a real job.

Permanent:
* `patches.py`, `Model.stop_training`: see above.
* `logging.getLogger("tf_syncdist")`: it has a handler and does not propagate, so that each message
  appears once.
* `random`, `numpy.random`, `sys.meta_path`: these generators and those of TensorFlow and torch get
  the job's seed; a finder seeds modules that are imported later.
* `GRPC_ENABLE_FORK_SUPPORT`: 0 unless it is set, because gRPC would log at every fork.
* `os.register_at_fork`: a child drops the worker's signal handlers and its link to the aggregator.
* `atexit`: handlers leave the job, show held warnings and end input threads.
* `TF_SYNCDIST_PARENT_WORKER`: a child that imports the script again does not join the job.
* `TF_NUM_INTRAOP_THREADS`, `tf.config.threading`, thread spinning, visible GPUs and their memory
  growth: workers share a machine. The script's own settings take precedence.
* `strategy.cluster_resolver.task_type`: a subclass of `str`, which warns of a missing chief task.
* `warnings.showwarning`: Keras' warnings appear once per job.
* `logging.getLogger("absl")`: a filter hides the notice that the input was made deterministic.
* `mallopt`: glibc keeps up to 1 GiB of freed memory, so that message buffers are reused.
* `threading._register_atexit`: backups are deleted or set aside when the script ends.
* `sys.monitoring`: a tool ID shows whether the script reaches its end.

Until the strategy is closed:
* `SIGINT`, `SIGTERM`, `SIGHUP`, `signal.set_wakeup_fd`: unless the script has its own handler, a
  signal interrupts a blocked step or saves a checkpoint.

Temporary:
* `sys.settrace`, `os._exit`: after such a signal, its exception is raised in the script's code, and
  the process ends after 3 s.
* `py_dataset_adapter.get_pool_class`, `DataLoader.__iter__`: while training with backups, the
  input's processes survive SIGTERM.
* `data_adapter_utils.get_tensor_spec`: shows the batch size of a Python input, without reading it.
"""

import functools
import inspect
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.model_saving.writers import writers
from tf_syncdist.keras_hooks import (
    building,
    compiled_steps,
    direct_steps,
    legacy_keras,
    method_hooks,
    misplaced_calls,
)
from tf_syncdist.keras_hooks.fit_callbacks import StopTraining
from tf_syncdist.loss_weighting import loss_hooks
from tf_syncdist.step import batch_statistics
from tf_syncdist.tf_internals import (
    epoch_iterators,
    graph_adapter,
    input_adapter,
    layer_adapter,
    number_variables,
    optimizer_adapter,
    saving_adapter,
)
from tf_syncdist.tf_internals.datasets import eager_seeds, resources
from tf_syncdist.tf_internals.patching import Patch
from tf_syncdist.worker.metrics import means, own_logs

_METHODS = ("fit", "evaluate", "predict", "train_on_batch", "test_on_batch", "predict_on_batch")
_Optimizer = keras.optimizers.Optimizer


def _definer(kind: type, name: str) -> type:
    """Returns the class that defines a method, ignoring a wrapper on `keras.Model` itself."""
    bases = kind.__mro__[1:] if kind is keras.Model else kind.__mro__
    return next(base for base in bases if name in vars(base))


def _method_patch(owner: type, method: str) -> Patch:
    return Patch(
        owner,
        method,
        functools.partial(method_hooks.call_method, method),
        "Keras does not tell a strategy which method is in progress, and each process would "
        "shuffle, print and stop on its own.",
    )


@method_hooks.for_our_models
def _compile(_: Any, original: Any, model: keras.Model, /, *args: Any, **kwargs: Any) -> None:
    # Another library may have replaced a method since the strategy was created.
    _patch_shadowed_methods()
    building.forget(model)
    compiled_steps.compile_model(original, model, *args, **kwargs)


PATCHES = [
    # On the base class, so that they outlive a library that wraps and unwraps `keras.Model`.
    *(_method_patch(_definer(keras.Model, method), method) for method in _METHODS),
    Patch(
        # Keras compares this method with that of its defining class when it loads a model.
        _definer(keras.Model, "compile"),
        "compile",
        _compile,
        "XLA can compile a step only without its all-reduce, so `jit_compile` is handled here.",
    ),
    Patch(
        keras.Model,
        "get_weights",
        method_hooks.read_model,
        "The asynchronous strategies fetch the common model before it is read.",
    ),
    *(
        Patch(
            owner,
            name,
            replacement,
            "Several workers may save to one path, and none may read a half-written file.",
        )
        for owner, name, replacement in (
            (saving_adapter.SAVING_LIB, "save_model", method_hooks.save),
            (saving_adapter.SAVING_LIB, "save_weights_only", method_hooks.save),
            (saving_adapter.H5_FORMAT, "save_model_to_hdf5", method_hooks.save),
            (keras.Model, "export", method_hooks.export),
            (saving_adapter.SAVED_MODEL, "save_and_return_nodes", writers.saved_model),
            (saving_adapter.TrackableSaver, "save", writers.checkpoint),
        )
    ),
    *(
        Patch(
            owner,
            name,
            replacement,
            "Worker 0 may be at another `fit` that writes the same file; see `private_copies.py`.",
        )
        for owner, name, replacement in (
            (keras.Model, "load_weights", method_hooks.load_weights),
            (saving_adapter.SAVING_LIB, "load_model", method_hooks.load_model),
            (saving_adapter.H5_FORMAT, "load_model_from_hdf5", method_hooks.load_model),
        )
    ),
    Patch(
        _definer(keras.Model, "make_train_function"),
        "make_train_function",
        method_hooks.for_our_models(direct_steps.make_train_function),
        "Each worker would choose a trace by its own part of the batch, and slowly.",
    ),
    *(
        Patch(
            _definer(keras.Model, f"make_{name}"),
            f"make_{name}",
            method_hooks.for_our_models(
                functools.partial(method_hooks.make_inference_function, name)
            ),
            "A callback that calls the traced function directly would miss a deferred update.",
        )
        for name in ("test_function", "predict_function")
    ),
    Patch(
        keras.Model,
        layer_adapter.BUILD,
        method_hooks.build,
        "Under a strategy, Keras reads a first batch, discards it, and calls the model with it.",
    ),
    Patch(
        keras.Model,
        layer_adapter.METRICS_OR_LOGS,
        method_hooks.final_logs,
        "The logs of an epoch, and those of a divided validation, have to cover all workers.",
    ),
    Patch(
        layer_adapter.PYTHON_UTILS,
        layer_adapter.LOGS_TO_PYTHON,
        own_logs.to_python,
        "Keras reads the logs of every step, which would wait for its deferred update.",
    ),
    Patch(
        input_adapter.EpochIterator,
        "__init__",
        epoch_iterators.count_batches,
        "Keras takes the length of an epoch from the program's dataset, not the distributed one. "
        "Under `OneDeviceStrategy`, it uses an iterator that can crash a worker.",
    ),
    Patch(
        graph_adapter.DefaultGraphStack,
        "reset",
        method_hooks.reset_default_graph,
        "`clear_session` replaces the default graph, in which TensorFlow keeps the open scopes.",
    ),
    Patch(
        keras.callbacks.SwapEMAWeights,
        saving_adapter.SWAP,
        method_hooks.swap_exactly,
        "It swaps by additions, which round, so a worker that has it alone would diverge.",
    ),
    Patch(
        _Optimizer,
        "apply",
        method_hooks.apply,
        "Gradients count by their examples, and an update outside of a step must be refused.",
    ),
    Patch(
        keras.optimizers.LossScaleOptimizer,
        "apply",
        method_hooks.apply_scaled,
        "Keras checks all gradients for overflow first, so none could be sent before the last.",
    ),
    Patch(
        _Optimizer,
        optimizer_adapter.CLIP,
        method_hooks.clip,
        "Keras clips each replica's gradients, where one process clips those of the whole batch.",
    ),
    Patch(
        layer_adapter.LOSSES,
        layer_adapter.SCALE_LOSS,
        loss_hooks.leave_unscaled,
        "Keras divides a loss by the number of replicas, although their parts may be unequal.",
    ),
    Patch(
        layer_adapter.LOSSES,
        layer_adapter.UNSCALE_LOSS,
        loss_hooks.logged_loss,
        "Keras undoes that division for its logs.",
    ),
    Patch(
        layer_adapter.COMPILED_LOSSES,
        "__call__",
        loss_hooks.call_compiled_losses,
        "A loss that compares examples needs the rows of all workers.",
    ),
    Patch(
        keras.Layer,
        "add_loss",
        loss_hooks.add_loss,
        "Keras keeps a layer's losses in one list for the threads of all replicas.",
    ),
    Patch(
        tf.GradientTape,
        "gradient",
        loss_hooks.gradient,
        "A sum over examples needs another weight than a mean, and a step may change gradients.",
    ),
    Patch(
        keras.layers.BatchNormalization,
        layer_adapter.MOMENTS,
        batch_statistics.moments,
        "Each replica would silently normalize by the statistics of its own examples.",
    ),
    *(
        Patch(
            _definer(keras.Variable, name),
            name,
            functools.partial(number_variables.increment_weight, name),
            "Keras assigns the new value, so a sum over devices would multiply the old one.",
        )
        for name in ("assign_add", "assign_sub")
    ),
    Patch(
        keras.metrics.Mean,
        "update_state",
        means.update_mean,
        "A replica's value counts by its share of the batch.",
    ),
    Patch(
        saving_adapter.IO_UTILS,
        "ask_to_proceed_with_overwrite",
        writers.may_overwrite,
        "With `overwrite=False`, a worker would ask about the file that another has just saved.",
    ),
    Patch(
        tf.distribute.ReplicaContext,
        "all_reduce",
        misplaced_calls.all_reduce,
        "Outside of a step, it would silently return the worker's own value.",
    ),
    *(
        Patch(
            owner,
            name,
            misplaced_calls.configure,
            "The error does not say that the strategy has initialized TensorFlow.",
        )
        for owner, name in misplaced_calls.STARTUP_SETTINGS
    ),
]
if hasattr(input_adapter.ArrayDataAdapter, "_tf_shuffle"):
    PATCHES.append(
        Patch(
            input_adapter.ArrayDataAdapter,
            "_tf_shuffle",
            method_hooks.shuffle_arrays,
            "Keras 3.16.0 shuffles arrays with the same seed in every epoch.",
        )
    )

# They are defined where they can be loaded without Keras.
IMPORT_PATCHES = [*eager_seeds.PATCHES, *resources.PATCHES]


def install() -> None:
    """Installs all patches. It may be called again, and then restores any that were removed."""
    for patch in PATCHES:
        patch.install()
    # A single worker needs the state of a shuffle for its checkpoints.
    resources.record_handles()
    _patch_shadowed_methods()
    _patch_stop_training(keras.Model)


def install_for_legacy_keras() -> None:
    """Patches `fit` and related methods of `tf_keras.Model`, if the script uses `tf_keras`."""
    model = legacy_keras.model_class()
    if model is not None:
        for method in _METHODS:
            _method_patch(model, method).install()
        _patch_stop_training(model)


def _patch_shadowed_methods() -> None:
    """Patches another library's wrappers too, since they may call an original that they saved."""
    for method in _METHODS:
        if method in vars(keras.Model):
            _method_patch(keras.Model, method).install()


def _patch_stop_training(model: Any) -> None:
    if not isinstance(inspect.getattr_static(model, "stop_training", None), StopTraining):
        model.stop_training = StopTraining()
