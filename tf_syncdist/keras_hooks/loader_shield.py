"""Adjusts how Keras' `PyDataset` and torch's `DataLoader` start their processes.

They must outlive SIGTERM, because a worker needs them to complete its step before it saves.
Other child processes are left alone.
"""

import contextlib
import functools
import multiprocessing
import multiprocessing.dummy
import sys
from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.cluster.loaders.signal_shield import ShieldedProcess, shielded
from tf_syncdist.tf_internals import input_adapter


@contextlib.contextmanager
def shielding_loaders(defers_sigterm: bool) -> Iterator[None]:
    """Shields the loader processes that start within the context; see `signal_shield.py`."""
    if not defers_sigterm:
        yield
        return
    with (
        _wrapped(input_adapter.PY_DATASETS, input_adapter.POOL_CLASS, _pool_class),
        _torch_wrapped(_iterate),
    ):
        yield


def _torch_wrapped(wrapper: Callable) -> contextlib.AbstractContextManager[None]:
    # The script has imported torch if it has a `DataLoader`.
    loader_class = getattr(sys.modules.get("torch.utils.data"), "DataLoader", None)
    return _wrapped(loader_class, "__iter__", wrapper) if loader_class else contextlib.nullcontext()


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


def _pool_class(original: Callable, use_multiprocessing: bool) -> Any:
    pool_class = original(use_multiprocessing)
    uses_threads = pool_class is multiprocessing.dummy.Pool
    # `Pool` is a method of the context that Keras has chosen.
    return pool_class if uses_threads else shielded(pool_class.__self__).Pool


def _iterate(original: Callable, loader: Any) -> Any:
    if not loader.num_workers:
        return original(loader)
    context = shielded(loader.multiprocessing_context or multiprocessing)
    initialize = functools.partial(_initialize_torch_process, loader.worker_init_fn)
    with (
        _assigned(loader, "multiprocessing_context", context),
        _assigned(loader, "worker_init_fn", initialize),
    ):
        return original(loader)


def _initialize_torch_process(initialize: Callable[[int], None] | None, index: int) -> None:
    process = multiprocessing.current_process()
    assert isinstance(process, ShieldedProcess)
    # Torch has just installed a SIGTERM handler of its own.
    process.install_shield()
    if initialize is not None:
        initialize(index)
