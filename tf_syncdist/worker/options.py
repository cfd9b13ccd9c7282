"""Validates the arguments of the strategies. `option_table.py` has their conflicts."""

import dataclasses
import math
import os
from collections.abc import Collection, Mapping
from numbers import Integral
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.cluster.job_secrets import TOKEN_VARIABLE
from tf_syncdist.cluster.launcher.output import TERMINAL_VARIABLE
from tf_syncdist.cluster.ports import machine_of, port_of_page
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.cutoff import BackupWorkers, FullSync
from tf_syncdist.cutoff.planning import CutoffPolicy
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.observability.timeline import Timeline, task_path
from tf_syncdist.propagation import FifoPropagation, PriorityPropagation
from tf_syncdist.propagation.policies import AutoPropagation, Propagation
from tf_syncdist.transport.wire.credentials import Credentials

COMPRESSIONS = {None: None, "float16": tf.float16, "bfloat16": tf.bfloat16}
# Compression formats for model differences; int8 blocks are sent as uint64.
MODEL_COMPRESSIONS = COMPRESSIONS | {"int8": tf.uint64}
TRANSPORTS = ("auto", "tcp", "grpc", "shared_memory")
MAX_BUCKET_BYTES = 64 * 2**20
# The service rejects more steps than this between two all-reduces.
_MOST_PERIOD = 2**16
_MOST_PIECES = 2**16


def policy(backup_workers: int | None, cutoff: CutoffPolicy | None) -> CutoffPolicy:
    """Returns the straggler policy that `backup_workers` or `cutoff` selects."""
    if cutoff is not None and backup_workers is not None:
        raise ValueError(
            "Pass either `backup_workers` or `cutoff`, because backup_workers=b is short for "
            f"cutoff=BackupWorkers(b). Received: backup_workers={backup_workers} and "
            f"cutoff={cutoff}. Remove one of the two arguments."
        )
    if cutoff is not None:
        serialize(cutoff)  # Raises for a policy that the service does not know.
        return cutoff
    return BackupWorkers(backup_workers) if backup_workers is not None else FullSync()


def check_choice(name: str, value: object, choices: Collection) -> None:
    if value not in choices:
        raise ValueError(f"`{name}` must be one of {tuple(choices)}. Received: {name}={value!r}.")


def check_flag(name: str, value: object) -> None:
    if value not in (False, True):
        raise ValueError(
            f"`{name}` must be a boolean. Received: {name}={value!r}. Pass `True` or `False`."
        )


def check_range(name: str, value: float, least: float, most: float = math.inf) -> None:
    if not least <= value <= most:
        allowed = f"at least {least}" if most == math.inf else f"from {least} to {most}"
        raise ValueError(f"`{name}` must be {allowed}. Received: {name}={value}.")


def propagation(given: Propagation | str | None) -> Propagation | None:
    if given is None:
        return None
    if given == "auto":
        return AutoPropagation()
    if not isinstance(given, FifoPropagation | PriorityPropagation):
        raise TypeError(
            '`propagation` must be "auto", or a FifoPropagation or PriorityPropagation of '
            f"tf_syncdist.propagation. Received: propagation={given!r}."
        )
    return given


def pieces(elastic: bool, given: int | None, num_workers: int) -> int:
    """Returns the number of parts into which an elastic job splits a batch; 0 if not elastic."""
    if not elastic and given is not None:
        raise ValueError(
            "`pieces` requires `elastic=True`; otherwise each worker computes exactly one "
            f"piece of the global batch. Received: pieces={given}. Pass `elastic=True`, or "
            "remove `pieces`."
        )
    if not elastic or num_workers == 1:
        return 0
    found = 2 ** (2 * num_workers - 1).bit_length() if given is None else given
    if not num_workers <= found <= _MOST_PIECES:
        raise ValueError(
            f"`pieces` must be from the number of workers, {num_workers}, to {_MOST_PIECES}. "
            f"Received: pieces={found}. Omit it to use the default."
        )
    return found


def timeline(path: str | None, role: ClusterRole) -> Timeline | None:
    """Returns a worker's timeline recorder, or `None` without a path.

    An empty path disables recording, so that a script can pass an unset flag.
    """
    if not path:
        return None
    index = role.task_index
    return Timeline(task_path(path, "worker", index, role.num_workers), f"worker {index}")


def record_trace(path: str | None, role: ClusterRole) -> str:
    """Returns the file in which this task's service records step times, or "" for none.

    Only the coordinator shard takes part in every all-reduce.
    """
    if not path or not _serves_first(role):
        return ""
    found = os.path.abspath(path)
    if not os.path.isdir(os.path.dirname(found)):
        raise FileNotFoundError(
            "`record_trace` must be a file in a directory that exists. Received: "
            f"record_trace={path!r}. Create the directory first."
        )
    return found


def check_planner(cutoff: CutoffPolicy, role: ClusterRole) -> None:
    """Raises a `RunTimeModelError` if this task hosts the straggler policy but cannot run it."""
    if role.num_workers > 1 and _serves_first(role):
        cutoff.planner(role.num_workers)


def _serves_first(role: ClusterRole) -> bool:
    """Returns whether this process or its child hosts the coordinator shard (shard 0)."""
    return role.task_index == 0 and (role.is_aggregator or not role.aggregators)


def is_count(value: Any) -> bool:
    return not isinstance(value, bool) and isinstance(value, Integral) and int(value) >= 1


def check_period(period: Any) -> None:
    if not is_count(period):
        raise ValueError(
            f"`period` must be a positive integer. Received: period={period!r}. Use 1 to average "
            "the models in every step."
        )


def runs_between(period: int) -> int:
    """Validates `period`, and returns the number of steps between two averaging rounds."""
    if period > _MOST_PERIOD:
        raise ValueError(
            f"With several workers, `period` can be at most {_MOST_PERIOD} steps. Received: "
            f"period={period}. Use a smaller value."
        )
    return int(period) - 1


def check_faults(min_workers: int, detection_seconds: float, num_workers: int) -> None:
    check_range("min_workers", min_workers, 1, num_workers)
    check_range("detection_seconds", detection_seconds, 0.1, 3600)


CONNECT_TIMEOUT_VARIABLE = "TF_SYNCDIST_CONNECT_TIMEOUT_SECONDS"
_CREDENTIALS = ("insecure", "tls_cert", "tls_key", "tls_ca", "token")


class ConnectionOptions(NamedTuple):
    """Arguments common to all strategies; 0 disables the bandwidth limit or the status page."""

    credentials: Credentials
    transport: str
    detection_seconds: float
    limit_gbps: float
    connect_timeout_seconds: float
    timeout_seconds: float
    print_report: bool
    status_port: int

    @classmethod
    def checked(cls, arguments: Mapping[str, Any]) -> ConnectionOptions:
        """Validates a strategy's common arguments, and completes them from the environment.

        `arguments` are its constructor's `locals()`, so that only this method lists their names.
        Gossip has neither `transport` nor `limit_gbps`: it sends little through the aggregator.
        """
        transport, limit_gbps = arguments.get("transport", "grpc"), arguments.get("limit_gbps")
        check_choice("transport", transport, TRANSPORTS)
        if limit_gbps is not None and not 0 < limit_gbps <= 1000:
            raise ValueError(
                f"`limit_gbps` must be above 0 and at most 1000. Received: limit_gbps={limit_gbps}."
            )
        return cls(
            Credentials.from_environment(**{name: arguments[name] for name in _CREDENTIALS}),
            transport,
            arguments["detection_seconds"],
            limit_gbps or 0.0,
            max(arguments["connect_timeout_seconds"], _least_connect_timeout()),
            arguments["timeout_seconds"],
            arguments["print_report"],
            port_of_page(arguments["status_port"]),
        )

    def session(self, role: ClusterRole) -> dict[str, Any]:
        """Returns the session settings that are common to all strategies; see `SessionConfig`."""
        told = self._asdict()
        del told["print_report"], told["status_port"]
        credentials = self.credentials_for(role.addresses)
        if role.aggregators and TERMINAL_VARIABLE in os.environ:
            # The launcher's `ps` tasks do not run the script, so they never see its `token`.
            token = os.environ.get(TOKEN_VARIABLE, credentials.token)
            credentials = dataclasses.replace(credentials, token=token)
        told["credentials"] = credentials
        return {
            "addresses": role.service_addresses,
            "worker": role.task_index,
            "num_workers": role.num_workers,
            "address": role.address,
            "standbys": role.standbys,
            "workers": role.workers,
            "served_by": role.served_by,
            **told,
        }

    def credentials_for(self, addresses: Collection[str]) -> Credentials:
        """Returns the credentials for a job's addresses; on localhost, without `insecure`.

        A script that trusts its network does not thereby trust this machine's other accounts.
        """
        if set(map(machine_of, addresses)) == {"localhost"}:
            return dataclasses.replace(self.credentials, insecure=False)
        return self.credentials


def _least_connect_timeout() -> float:
    """Returns the minimum connection timeout that the environment sets for workers."""
    text = os.environ.get(CONNECT_TIMEOUT_VARIABLE) or "0"
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds < math.inf:
        raise ValueError(
            "The connection timeout must be a finite, non-negative number of seconds. Received: "
            f"{CONNECT_TIMEOUT_VARIABLE}={text}. Correct or unset the variable."
        )
    return seconds
