"""Makes Keras' `PyDataset` and torch's `DataLoader` start processes that outlive SIGTERM.

A worker needs them to complete its step before it saves. Other child processes are left alone.
"""

import contextlib
import functools
import multiprocessing
import multiprocessing.dummy
import sys
from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.cluster.loaders.signal_shield import LoaderContext, LoaderProcess
from tf_syncdist.tf_internals import adapter


@contextlib.contextmanager
def shielding_loaders(defers_sigterm: bool) -> Iterator[None]:
    """Shields the loader processes that are forked within the context; see `signal_shield.py`."""
    if not defers_sigterm:
        yield
        return
    with contextlib.ExitStack() as stack:
        stack.enter_context(_wrapped(adapter.PY_DATASETS, adapter.POOL_CLASS, _pool_class))
        # The script has imported torch if it has a `DataLoader`.
        if loader_class := getattr(sys.modules.get("torch.utils.data"), "DataLoader", None):
            stack.enter_context(_wrapped(loader_class, "__iter__", _iterate))
        yield


@contextlib.contextmanager
def _assigned(owner: Any, name: str, value: Any) -> Iterator[None]:
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)


def _wrapped(owner: Any, name: str, wrapper: Callable) -> contextlib.AbstractContextManager[None]:
    original = getattr(owner, name)
    return _assigned(owner, name, lambda argument: wrapper(original, argument))


def _forks(context: Any = None) -> bool:
    return (context or multiprocessing).get_start_method() == "fork"


def _pool_class(original: Callable, use_multiprocessing: bool) -> Any:
    pool_class = original(use_multiprocessing)
    uses_threads = pool_class is multiprocessing.dummy.Pool
    return pool_class if uses_threads or not _forks() else LoaderContext().Pool


def _iterate(original: Callable, loader: Any) -> Any:
    if not (loader.num_workers and _forks(loader.multiprocessing_context)):
        return original(loader)
    initialize = functools.partial(_initialize_torch_process, loader.worker_init_fn)
    with (
        _assigned(loader, "multiprocessing_context", LoaderContext()),
        _assigned(loader, "worker_init_fn", initialize),
    ):
        return original(loader)


def _initialize_torch_process(initialize: Callable[[int], None] | None, index: int) -> None:
    process = multiprocessing.current_process()
    assert isinstance(process, LoaderProcess)
    # Torch has just installed a SIGTERM handler of its own.
    process.install_shield()
    if initialize is not None:
        initialize(index)
