"""Replaces the public names of `tf_syncdist` that a script uses to distribute its training.

In plain Keras, the script gets a stand-in for its strategy. On workers it gets the real one, but
connected to the launcher's local job, whichever cluster the script names.
"""

import contextlib
import functools
import numbers
import os
import sys
from collections.abc import Callable, Mapping
from typing import Any, NoReturn

import keras
import numpy as np
import tensorflow as tf

import tf_syncdist
from tf_syncdist.cluster import roles
from tf_syncdist.cutoff.policies.registry import waits_for_all
from tf_syncdist.observability.reports import LocalReport, Report
from tf_syncdist.verification.plans import ScriptStopped
from tf_syncdist.verification.script import replica_numbers

CUSTOM_LOOP = "the script trains in a custom loop, and only `fit` can be compared"

_OTHER_STRATEGIES = (
    "AsyncStrategy",
    "ElasticAveragingStrategy",
    "GossipStrategy",
    "ModelAveragingStrategy",
)
_INEXACT_OPTIONS = {
    "backup_workers": "drops the gradients of the slowest workers",
    "cutoff": "drops the gradients of the slowest workers",
    "partial": "skips microbatches on slow workers",
    "compression": "approximates the gradients",
    "whole_batches": "forms other batches than one process",
}
# The local job needs no credentials, and must not take the port or the trace file of a real job.
_LOCAL_JOB = {
    **dict.fromkeys(("tls_cert", "tls_key", "tls_ca", "token"), ""),
    "record_trace": None,
    "status_port": 0,
    # A busy machine must not make the job leave a worker out.
    "detection_seconds": 600.0,
    "connect_timeout_seconds": 600.0,
}


class PlainStrategy:
    """Has the members of `SyncReplicasStrategy` on worker 0, and leaves Keras unchanged."""

    is_chief = True
    is_open = has_trained = False
    worker_index = resume_run = 0
    limit_gbps = 0.0
    # The TF_CONFIG with which the script was started.
    launched_config = ""

    def __init__(
        self, backup_workers: int | None = None, cluster_resolver: Any = None, **options: Any
    ) -> None:
        _check_exact(options | {"backup_workers": backup_workers})
        if self.launched_config:
            # As on the workers, the script's own cluster no longer applies.
            os.environ["TF_CONFIG"] = self.launched_config
            roles.mark_as_worker(True)
        role = roles.role_of(os.environ)
        self.cluster_resolver = roles.resolver_of(role)
        self._workers = self._replicas = role.num_workers
        if options.get("elastic") and role.num_workers > 1:
            self._workers = options.get("max_workers") or role.num_workers
            default_pieces = 2 ** (2 * self._workers - 1).bit_length()
            self._replicas = options.get("pieces") or default_pieces

    def __getattr__(self, name: str) -> Any:
        # `run`, `reduce` and the other members of every `tf.distribute.Strategy`.
        return getattr(tf.distribute.get_strategy(), name)

    @property
    def num_workers(self) -> int:
        return replica_numbers.workers(self._workers)

    @property
    def num_replicas_in_sync(self) -> int:
        return replica_numbers.replicas(self._replicas * self._devices)

    @property
    def num_replicas_in_job(self) -> int:
        return replica_numbers.workers(self._workers * self._devices)

    @property
    def _devices(self) -> int:
        # The launcher gives each worker one GPU, but a script can split the CPU.
        if tf.config.list_logical_devices("GPU"):
            return 1
        return len(tf.config.list_logical_devices("CPU"))

    def scope(self) -> contextlib.AbstractContextManager:
        # A script must import `tf_keras` before it enters the scope. Its `fit` is not shortened.
        if legacy_keras := sys.modules.get("tf_keras"):
            reason = "the script trains with legacy Keras, and only Keras 3 can be compared"
            legacy_keras.Model.fit = functools.partialmethod(_stop, reason)
        return contextlib.nullcontext(self)

    def evaluate(self, model: keras.Model, *args: Any, **kwargs: Any) -> Any:
        return model.evaluate(*args, **kwargs)

    def predict(self, model: keras.Model, *args: Any, **kwargs: Any) -> Any:
        return model.predict(*args, **kwargs)

    def broadcast(self, value: Any = None, **options: Any) -> Any:
        return value

    def all_gather(self, value: Any, **options: Any) -> list[Any]:
        return [value] * self._workers

    def barrier(self, **options: Any) -> None:
        pass

    def chief_first(self, **options: Any) -> contextlib.AbstractContextManager:
        return contextlib.nullcontext()

    def report(self) -> Report:
        return Report(0, ())

    def local_report(self) -> LocalReport:
        return LocalReport(0, 1, 0, 0, 0, 0, 0, 0.0)

    def synchronize(self) -> None:
        pass

    def close(self) -> None:
        pass


class _LocalResolver(tf.distribute.cluster_resolver.SimpleClusterResolver):
    """Stands in for a `SlurmClusterResolver`, which needs a job step and GPUs."""

    def get_task_info(self) -> tuple[str, int]:
        return self.task_type, self.task_id


def _replace_slurm_resolver() -> None:
    local = roles.resolver_of(roles.role_of(os.environ))

    def create(*args: Any, **kwargs: Any) -> _LocalResolver:
        return _LocalResolver(local.cluster_spec(), "", local.task_type, local.task_id)

    # Scripts import the class from several modules.
    tf.distribute.cluster_resolver.SlurmClusterResolver.__new__ = staticmethod(create)


def install_for_plain_keras() -> None:
    replica_numbers.install()
    PlainStrategy.launched_config = os.environ["TF_CONFIG"]
    # A real strategy would wait for the other workers in TF_CONFIG, which do not exist.
    vars(roles).update(resolve=lambda *args, **kwargs: roles.SINGLE_WORKER)
    tf.distribute.MultiWorkerMirroredStrategy.__init__ = functools.partialmethod(
        _stop,
        "the script creates a MultiWorkerMirroredStrategy. Replace it with "
        "`tf_syncdist.SyncReplicasStrategy`; see docs/migration.md",
    )
    _replace_slurm_resolver()
    _replace_incomparable_names()
    vars(tf_syncdist).update(SyncReplicasStrategy=PlainStrategy, gather_batch=lambda values: values)


def install_for_worker(num_workers: int, on_created: Callable[[], None]) -> None:
    """Prepares `SyncReplicasStrategy`; `on_created` is called after each new one."""
    _replace_incomparable_names()
    _replace_slurm_resolver()
    strategy_class: Any = tf_syncdist.SyncReplicasStrategy
    original, cluster = strategy_class.__init__, os.environ["TF_CONFIG"]

    @functools.wraps(original)
    def init(
        self: Any, backup_workers: int | None = None, cluster_resolver: Any = None, **options: Any
    ) -> None:
        _check_exact(options | {"backup_workers": backup_workers})
        os.environ["TF_CONFIG"] = cluster
        os.environ.pop(roles.JOIN_VARIABLE, None)
        if options.get("worker_shares") is not None:
            options["worker_shares"] = _shares_for(options["worker_shares"], num_workers)
        original(self, backup_workers, **options | _LOCAL_JOB | {"min_workers": num_workers})
        on_created()

    strategy_class.__init__ = init


def _shares_for(given: Any, num_workers: int) -> Any:
    """Returns shares for the local job that are as unequal as those of the real one may be."""
    shares = [2, 1] if isinstance(given, str) and given == "auto" else given
    is_list = np.iterable(shares) and all(isinstance(share, numbers.Real) for share in shares)
    if not is_list or len(shares) in (0, num_workers):
        return shares  # The strategy rejects an invalid value.
    return [max(shares), *[min(shares)] * (num_workers - 1)]


def _check_exact(options: Mapping[str, Any]) -> None:
    for name, effect in _INEXACT_OPTIONS.items():
        value = options.get(name)
        if isinstance(value, tf.distribute.cluster_resolver.ClusterResolver):
            continue  # The real strategy explains this mistake.
        if value and not (name == "cutoff" and waits_for_all(value)):
            raise ScriptStopped(
                f"the script creates a strategy with {name}={value!r}, which {effect} and so "
                "differs by design. Verify the script without that argument"
            )


def _replace_incomparable_names() -> None:
    reasons = {
        name: f"the script creates a {name}, which differs from one process by design. Verify "
        "the script with SyncReplicasStrategy"
        for name in _OTHER_STRATEGIES
    }
    reasons["ResumableLoop"] = CUSTOM_LOOP
    reasons["run"] = (
        "the script starts its own job with `tf_syncdist.run`. Verify a script that calls the "
        "training function directly"
    )
    for name, reason in reasons.items():
        # A class, because scripts use the strategies in annotations and `isinstance`.
        stop = functools.partialmethod(_stop, reason)
        setattr(tf_syncdist, name, type(name, (), {"__init__": stop}))


def _stop(_: Any, reason: str, /, *args: Any, **kwargs: Any) -> NoReturn:
    raise ScriptStopped(reason)
