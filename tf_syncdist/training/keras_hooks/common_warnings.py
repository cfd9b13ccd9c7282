"""Warnings of Keras, which all workers of a job get alike: worker 0 is to show them."""

import sys
import warnings
from typing import Any

_PACKAGES = {"keras", "keras_hub"}


def leave_to_worker_0() -> None:
    """Shows no warnings of Keras in this process any more; those of the program stay."""
    show = warnings.showwarning
    if getattr(show, "__module__", "") == __name__:
        return

    def show_others(*args: Any, **kwargs: Any) -> None:
        # Keras often names the line of the program, so the file does not tell whose warning it is.
        # Between it and this function is one of Python's.
        issuer = sys._getframe(2).f_globals.get("__name__", "")
        if issuer.partition(".")[0] not in _PACKAGES:
            show(*args, **kwargs)

    warnings.showwarning = show_others
