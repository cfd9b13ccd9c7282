"""Runs a function on all workers of a job, by way of the launcher."""

import contextlib
import json
import os
import site
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import IO, Any, NoReturn

from tf_syncdist.cluster import unnamed_files
from tf_syncdist.cluster.launcher import call_files
from tf_syncdist.cluster.launcher.launcher import INTERRUPT_SECONDS
from tf_syncdist.cluster.operating_system import require_linux
from tf_syncdist.cluster.remote import host_list
from tf_syncdist.cluster.run_function import records, serialization
from tf_syncdist.cluster.run_function.launcher_process import LauncherExit, run_launcher
from tf_syncdist.cluster.run_function.records import CallHeader, ResultKind
from tf_syncdist.errors import JobFailedError, RemoteError, SyncDistError

_WORKER_MODULE = "tf_syncdist.cluster.run_function.worker_main"
# The launcher's longest default, which applies after SIGTERM.
_DEFAULT_GRACE_SECONDS = 15.0

# The launcher's last message starts with one of these if the job did not finish.
_FAILURE_PREFIXES = (
    "[launcher] job ",
    "[launcher] the job was not started",
    "tf_syncdist.launch: error",
)


def run[ResultT](
    fn: Callable[..., ResultT],
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    num_workers: int | None = None,
    hosts: str | Sequence[str] | None = None,
    **options: Any,
) -> list[ResultT | None]:
    """Runs a function on every worker of a new job, and returns the workers' results.

    Each worker is a new process, so `fn` must create the strategy and the model itself. It may be
    defined in a notebook cell and use the notebook's variables, of which each worker gets a copy.
    The workers' output is printed as it arrives, and an interrupt ends all workers. Needs the
    package `cloudpickle`.

    Args:
        fn: The function. It may return Keras models and anything that cloudpickle supports.
        args: Positional arguments of `fn`.
        kwargs: Keyword arguments of `fn`.
        num_workers: Number of workers. Required without `hosts`; defaults to all that `hosts` has.
        hosts: Hosts to reach by ssh without a password, as for the launcher's `--hosts`: a string
            such as `"gpu-1:2,gpu-2"`, a list of such entries, or the path of a host file.
            Defaults to this machine.
        **options: Other flags of the launcher, such as `max_restarts=2`, `copy=True`,
            `ps_hosts=["cpu-1"]` or `env=["HF_TOKEN"]`.

    Returns:
        What `fn` returned, in the order of the workers. The entry is `None` for a worker that was
        killed or lost while the others finished training, or that `sys.exit(0)` has ended.

    Raises:
        Exception: The first exception that `fn` raises on a worker that is not restarted. Its
            `__cause__` has the worker's traceback. The other workers are stopped.
        JobFailedError: If the job cannot start, or fails without an exception from `fn`, as when a
            worker exits with an error code.

    Examples:
        ```python
        def train(epochs):
            strategy = tf_syncdist.SyncReplicasStrategy()
            with strategy.scope():
                model = keras.Sequential([keras.layers.Dense(1)])
                model.compile(optimizer="adam", loss="mse")
            model.fit(x, y, batch_size=64, epochs=epochs)
            return model

        model = tf_syncdist.run(train, args=(5,), num_workers=2)[0]
        ```
    """
    require_linux("`tf_syncdist.run`")
    if not callable(fn):
        raise TypeError(
            f"`fn` must be callable. Received: fn={fn!r}. Pass the function without calling it."
        )
    if not isinstance(args, (tuple, list)):
        raise TypeError(
            f"`args` must be a tuple or a list. Received: args of type {type(args).__name__}. "
            "For a single argument, write `args=(value,)`."
        )
    if options.get("detach"):
        raise ValueError(
            "`tf_syncdist.run` waits for the workers' results, so it cannot detach. Received: "
            f"detach={options['detach']!r}. Run a script with `tf-syncdist launch --detach`."
        )
    if hosts is not None:
        is_path = isinstance(hosts, (str, os.PathLike))
        options["hosts"] = str(hosts) if is_path else ",".join(hosts)
    options["num_workers"] = count = _count_workers(num_workers, options)
    call = _serialize_call(fn, args, kwargs or {})
    with contextlib.ExitStack() as files:
        call_file = files.enter_context(unnamed_files.create())
        call_file.writelines(call)
        call_file.flush()
        results = [files.enter_context(unnamed_files.create()) for _ in range(count)]
        raised: list[int] = []

        def has_raised(wanted: ResultKind = ResultKind.RAISED) -> bool:
            kinds = enumerate(map(records.result_kind, results))
            raised.extend(i for i, kind in kinds if kind is wanted and i not in raised)
            return bool(raised)

        ended = run_launcher(
            [*_flags(options), "-m", _WORKER_MODULE],
            _environment(call_file, results),
            float(options.get("grace_seconds") or _DEFAULT_GRACE_SECONDS),
            should_stop=has_raised,
            interrupt_seconds=INTERRUPT_SECONDS if options.get("grace_seconds") is None else 0.0,
        )
        # A launcher that has found a bug fails the job although restarts are left.
        if has_raised() or (ended.status == 1 and has_raised(ResultKind.RETRIED)):
            errors = [_load_error(index, results[index]) for index in raised]
            # Errors of this package are often only a consequence of another worker's failure.
            raise next((e for e in errors if not _is_consequence(e)), errors[0])
        if ended.status != 0:
            _raise_job_failure(ended)
        return [_load_result(file) for file in results]


def _count_workers(num_workers: int | None, options: Mapping[str, Any]) -> int:
    if num_workers is None:
        if options.get("hosts") is not None:
            return sum(host.workers for host in host_list.parse_hosts(options["hosts"]).hosts)
        if options.get("hostfile") is not None:
            return sum(host.workers for host in host_list.parse_hostfile(options["hostfile"]).hosts)
    is_integer = hasattr(num_workers, "__index__") and not isinstance(num_workers, bool)
    if num_workers is None or not is_integer or not 1 <= num_workers <= host_list.MAX_WORKERS:
        raise ValueError(
            f"`num_workers` must be an integer from 1 to {host_list.MAX_WORKERS}. Received: "
            f"num_workers={num_workers!r}. Pass, for example, `num_workers=2` or `hosts=...`."
        )
    return int(num_workers)


def _serialize_call(
    fn: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]
) -> list[bytes]:
    serialization.require_cloudpickle()
    try:
        data = serialization.dumps((fn, tuple(args), dict(kwargs)))
    except Exception as error:
        raise TypeError(
            f"The function, its arguments and the global variables that it uses must be "
            f"serializable. Received: fn={fn!r}, which is not ({error}). Create strategies, "
            "datasets and open files inside the function."
        ) from error
    version = f"{sys.version_info.major}.{sys.version_info.minor}"
    return [CallHeader(version).encode(), data]


def _flags(options: Mapping[str, Any]) -> list[str]:
    return [
        f"--{name}={','.join(map(str, value)) if isinstance(value, (list, tuple)) else value}"
        for name, value in options.items()
        if value is not None
    ]


def _environment(call_file: IO[bytes], results: Sequence[IO[bytes]]) -> dict[str, str]:
    """Returns the launcher's environment, in which workers can import the caller's modules."""
    installed = (sys.prefix, sys.base_prefix, site.getusersitepackages())
    inherited = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    python_path = [
        os.path.abspath(entry)
        for entry in sys.path
        if os.path.exists(entry)
        and (entry in inherited or not _is_library_directory(entry, installed))
    ]
    paths = [unnamed_files.path_of(file) for file in results]
    return {
        **os.environ,
        **call_files.launcher_variables(unnamed_files.path_of(call_file), paths),
        "PYTHONPATH": os.pathsep.join(dict.fromkeys(python_path)),
    }


def _is_library_directory(entry: str, prefixes: Sequence[str]) -> bool:
    """Returns whether a `sys.path` entry is on a new interpreter's path by default."""
    folders = [os.path.join(prefix, "lib") for prefix in prefixes[:2]]
    return os.fspath(entry).startswith((*folders, prefixes[2])) or entry in site.getsitepackages()


def _load_result(file: IO[bytes]) -> Any:
    if records.result_kind(file) is not ResultKind.RETURNED:
        return None
    return serialization.loads(records.read_result(file))


def _load_error(index: int, file: IO[bytes]) -> Exception:
    line, _, data = records.read_result(file).partition(b"\n")
    cause = RemoteError(f"worker {index} raised an exception:\n\n{json.loads(line)}")
    try:
        error = serialization.loads(data)
    except Exception:
        # For example, its constructor does not accept the exception's `args`.
        return cause
    error.__cause__ = cause
    return error


def _is_consequence(error: Exception) -> bool:
    return isinstance(error, SyncDistError) and not isinstance(error, RemoteError)


def _raise_job_failure(ended: LauncherExit) -> NoReturn:
    start = max(ended.stderr.rfind(prefix) for prefix in _FAILURE_PREFIXES)
    reason = ended.stderr[start:].strip() if start >= 0 else "See its output above."
    raise JobFailedError(f"The launcher exited with status {ended.status}.\n{reason}")
