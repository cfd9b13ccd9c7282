"""Makes Keras read a `PyDataset` with our readers, through its private epoch iterator."""

from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.tf_internals import input_adapter


def pool_class(use_multiprocessing: bool) -> Any:
    """Returns the class of the pool in which Keras would create batches."""
    return getattr(input_adapter.PY_DATASETS, input_adapter.POOL_CLASS)(use_multiprocessing)


def read_with(iterator: Any, read: Callable[[], Iterator[Any]]) -> None:
    """Makes each pass take its batches from a call of `read`.

    Keras' own reader calls `__getitem__`, which can neither tell two readers apart nor end one.
    """
    # With `whole_batches`, the adapter is wrapped in `CountedBatches`.
    source = vars(iterator.data_adapter).get("_adapter", iterator.data_adapter)
    source._finite_generator = lambda: (source._standardize_batch(batch) for batch in read())


def end_reader(iterator: Any) -> None:
    """Makes Keras open a new reader for the coming epoch, if it has used the current one."""
    if iterator._steps_seen:
        iterator._current_iterator = None


def end_reader_after(iterator: Any, steps: int) -> None:
    """Makes Keras end the coming epoch after `steps`, and open a new reader for the next one."""
    iterator._num_batches = steps
    # Opening a reader would set the first epoch's length again.
    iterator._distributed_dataset.shorten_pass = lambda missed: None
