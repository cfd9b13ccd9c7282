"""Keeps KerasTuner from taking a refused backup for a failed trial."""

import contextlib
import sys
from collections.abc import Iterator

from tf_syncdist.errors import BackupError


@contextlib.contextmanager
def ending_search() -> Iterator[None]:
    """Returns a context whose `BackupError` is also the only kind of error that ends a tuner.

    After any other, the tuner records the trial as failed, never resumes it, and exits with 0.
    """
    try:
        yield
    except BackupError as error:
        errors = getattr(sys.modules.get("keras_tuner"), "errors", None)
        if errors is None:
            raise
        kind = type(
            "BackupError", (BackupError, errors.FatalError), {"__module__": error.__module__}
        )
        raise kind(*error.args).with_traceback(error.__traceback__) from None
