"""Tells whether `verify` itself may have caused the exception that has ended a script."""

import contextlib
import os
import re
import subprocess

from tf_syncdist.verification.files.overlay import FileOverlay
from tf_syncdist.verification.files.python_hooks import unhooked

_REFUSED_WRITE = re.compile(r"Permission ?denied|readonly database|unable to open database", re.I)
_MISSING_FILE = re.compile(r"No such file|not ?found|not exist|(not|n't|to) (open|read)", re.I)
_PATH = re.compile(r"[\w./-]*\w")


def explain(error: BaseException, overlay: FileOverlay, has_shortened_fit: bool) -> str:
    """Returns a sentence for the report, or an empty string if `verify` is an unlikely cause."""
    text = f"{type(error).__name__}: {error}"
    if _MISSING_FILE.search(text) and (path := _redirected_file(text, overlay)):
        return (
            f"`verify` has probably caused this: it redirects the script's writes to {path}, and "
            "this reader sees only real files. Run the script once without `verify` to create it."
        )
    if _REFUSED_WRITE.search(text) or isinstance(error, subprocess.CalledProcessError):
        return (
            "`verify` may have caused this: child programs and native libraries do not see the "
            "files that the script has written, and may be unable to write. Prepare such files "
            "beforehand, or keep them under `tempfile.gettempdir()`."
        )
    if has_shortened_fit:
        return (
            "`verify` may have caused this: it shortens `fit` to two epochs of a few steps. If the "
            "script works without `verify`, skip the code that needs a certain accuracy, or the "
            "callbacks and files of later epochs."
        )
    return ""


def _redirected_file(text: str, overlay: FileOverlay) -> str:
    """Returns a path in `text` that exists only in the overlay, or an empty string."""
    for path in _PATH.findall(text):
        with unhooked(), contextlib.suppress(OSError):
            if not os.path.exists(path) and os.path.exists(overlay.for_reading(path)):
                return str(path)
    return ""
