"""Makes Keras read a `PyDataset` afresh in each epoch, through its private epoch iterator."""

from typing import Any


def end_reader_after(iterator: Any, steps: int) -> None:
    """Makes Keras end the coming epoch after `steps`, and open a new reader for the next one."""
    iterator._num_batches = steps
    # Opening a reader would set the first epoch's length again.
    iterator._distributed_dataset.shorten_pass = lambda missed: None


def drop_queued_batches(iterator: Any) -> None:
    """Drops the batches that Keras' threads or processes have created for the previous epoch.

    Keras would put them before those of the coming epoch. The whole queue is replaced, because an
    abandoned reader may still wait on it.
    """
    previous = iterator.data_adapter.enqueuer
    if previous is None:
        return
    previous.stop()
    data = previous.py_dataset
    # With `whole_batches`, the adapter is wrapped in `CountedBatches`.
    adapter = vars(iterator.data_adapter).get("_adapter", iterator.data_adapter)
    adapter.enqueuer = type(previous)(
        data,
        workers=data.workers,
        use_multiprocessing=data.use_multiprocessing,
        max_queue_size=data.max_queue_size,
    )
