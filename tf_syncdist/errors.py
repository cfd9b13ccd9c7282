"""Exceptions of tf_syncdist, all under one base class. Each states its causes and remedies."""


class SyncDistError(Exception):
    """Base class of all exceptions that this package defines.

    It is raised directly if a worker tries to train after Ctrl-C, SIGTERM, `strategy.close()` or
    the creation of another strategy. `save`, `evaluate` and `predict` still work. Invalid arguments
    raise `ValueError` or `TypeError` instead, and unwritable files raise `OSError`.
    """


class ClusterConfigError(SyncDistError, ValueError):
    """`TF_CONFIG` or the cluster resolver does not describe a cluster that contains this task.

    Check for typos, another host's `index`, an unsupported platform setting, and a remote
    aggregator with neither certificates nor `insecure=True`. See docs/cluster.md.
    """


class CollectiveError(SyncDistError, RuntimeError):
    """A call of `broadcast`, `all_gather`, `barrier` or `chief_first` cannot be completed.

    It is also raised if `all_reduce` is called outside of a step. See docs/scripts.md.
    """


class CredentialsError(SyncDistError, ValueError):
    """A certificate, a private key or the job's token is unusable or would be exposed.

    Check the key's type and usage, and that no token would be sent unencrypted to another host. See
    docs/security.md.
    """


class AggregatorUnreachableError(SyncDistError, ConnectionError):
    """The aggregation service did not answer within `connect_timeout_seconds`, or cannot start.

    It is also raised if the aggregator rejects the worker permanently. See "Workers cannot connect"
    in docs/troubleshooting.md.
    """


class BackupError(SyncDistError, ValueError):
    """Training cannot start: its backups are inaccessible, damaged or do not match the job.

    It is also raised if another job is using the directory. No variable or checkpoint was changed.
    See docs/checkpoints.md.
    """


class JobFailedError(SyncDistError, RuntimeError):
    """A job of `tf_syncdist.run` could not start, or failed without an exception from its function.

    An out-of-memory kill is an example. The message includes the launcher's last lines.
    """


class ModelMismatchError(SyncDistError, ValueError):
    """Workers are about to train different variables, or with different settings or code.

    All workers stop. Asynchronous strategies compare only variables, and stop only the mismatched
    worker. The usual causes are:

    * The workers run different versions of the script or of Keras.
    * A restarted or joining worker would run edited code, or read other data. Only that worker
      stops.
    * A layer, a vocabulary (`adapt`) or a hyperparameter depends on the worker or its data. Use the
      same seed on all workers.
    """


class NonFiniteGradientError(SyncDistError, FloatingPointError):
    """This worker's gradients contain NaN or Inf, and the strategy has `nonfinite="error"`.

    The gradients were not sent, and the other workers continue. Check for a high learning rate,
    missing values, `log(0)`, division by zero, and float16 without loss scaling.
    """


class RemoteError(SyncDistError):
    """Represents an exception on another worker, whose class or traceback this process lacks.

    That worker's error has ended the job or its `fit`, and its log has the traceback. Under
    `tf_syncdist.run`, this exception carries a worker's traceback, and replaces an exception that
    cannot be serialized.
    """


class ResultUnavailableError(SyncDistError, RuntimeError):
    """A worker has missed all or part of a `fit` call, and cannot restore what it has missed.

    The worker must not continue with another model. Backups are kept. The causes are:

    * No connected worker has the result. Restart the whole job. If results exceeded their disk
      budget, raise `TF_SYNCDIST_RESULTS_GIB`.
    * The strategy is asynchronous, and the job already trains another model. Train each model in a
      job of its own.
    * The restarted script makes other `fit` calls than the job has made. Let it repeat all of them.
    * Only this worker has a callback that keeps the best model, and it missed the best epoch. Pass
      the callback on all workers.
    * Training changes a variable or an optimizer outside of the model. Make it an attribute of the
      model.
    """


class RunTimeModelError(SyncDistError, ValueError):
    """A step-time model file for `LearnedCutoff` is invalid, incomplete or of another version.

    Train the model again; see docs/cutoffs.md.
    """


class ServiceError(SyncDistError, RuntimeError):
    """The aggregation service rejected a message, or the worker lost its connection to it.

    The aggregator may have stopped, no quorum may remain, or the job may have ended while this
    worker was disconnected. Check the log of worker 0 or the `ps` task for a duplicate task, a
    leftover aggregator or mixed versions.
    """

    # Whether a message was invalid, or did not match those of other workers.
    is_rejection = False


class MissingExamplesError(ServiceError):
    """The job would have to leave out examples, because no remaining worker can compute them.

    Either a worker that alone held them has failed and is not restarted, or its part does not fit
    into another worker's memory. `BackupAndRestore` saves a checkpoint first if it can. See
    "Input that other workers cannot take over" in docs/guarantees.md.
    """


class WaitTimeoutError(SyncDistError, TimeoutError):
    """A worker timed out while waiting for other workers; see `timeout_seconds`.

    It is also raised if the launcher sees a peer fail permanently before it joins. Check that all
    workers agree on the number of epochs and on using `BackupAndRestore`, and raise the timeout for
    long steps. See "The job hangs" in docs/troubleshooting.md.
    """


class TraceError(SyncDistError, ValueError):
    """A trace of step times is invalid, or was recorded with a different number of workers.

    The file may be truncated, or have invalid times or an unknown format. Record the trace again.
    """


class UnsupportedPlatformError(SyncDistError, ImportError):
    """The package or one of its features does not run on this operating system.

    On Windows, use WSL 2. On macOS, start the script with `python`, without `TF_CONFIG` or a status
    port, or use a Linux container.
    """


class UnsupportedVersionError(SyncDistError, ImportError):
    """The installed TensorFlow or Keras version, or the Keras backend, is not supported.

    A required private API may be missing or no longer called. Set `KERAS_BACKEND=tensorflow`, or
    install a supported version; see docs/versions.md. `TF_SYNCDIST_UNTESTED_VERSIONS=1` accepts a
    version that is only untested.
    """
