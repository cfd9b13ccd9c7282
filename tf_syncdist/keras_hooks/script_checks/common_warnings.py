"""Shows a warning of Keras once for the job, without hiding one that only some workers get.

Workers other than worker 0 hold Keras' warnings back. After each epoch they learn which ones worker
0 has shown, and show the rest.
"""

import atexit
import sys
import threading
import warnings
from collections.abc import Callable, Iterable
from typing import Any

from tf_syncdist.hashing import stable_hash

_PACKAGES = {"keras", "keras_hub"}
# No warning is held back for longer, as in a custom loop or a long epoch.
_MAX_DELAY_SECONDS = 60.0
_MAX_REMEMBERED = 256


class CommonWarnings:
    """Stands in for `warnings.showwarning`.

    Args:
        show: The function that it replaces.
    """

    def __init__(self, show: Callable[..., None]) -> None:
        self.holds_back = False
        self._show = show
        self._lock = threading.Lock()
        self._held: dict[int, tuple[tuple, dict]] = {}
        # The fingerprints of warnings that this worker or worker 0 has shown, oldest first.
        self._shown: dict[int, None] = {}
        atexit.register(self.release)

    def __call__(self, message: Any, *args: Any, **kwargs: Any) -> None:
        # Keras often names the program's line, so only the stack tells whose warning it is.
        issuer = sys._getframe(2).f_globals.get("__name__", "")
        if issuer.partition(".")[0] in _PACKAGES:
            key = stable_hash([str(message)])
            with self._lock:
                if self.holds_back:
                    if key not in self._shown:
                        self._hold(key, ((message, *args), kwargs))
                    return
                self._remember([key])
        self._show(message, *args, **kwargs)

    def _hold(self, key: int, arguments: tuple[tuple, dict]) -> None:
        if not self._held:
            timer = threading.Timer(_MAX_DELAY_SECONDS, self.release)
            timer.daemon = True
            timer.start()
        self._held[key] = arguments

    def _remember(self, keys: Iterable[int]) -> None:
        self._shown = dict.fromkeys([*self._shown, *keys][-_MAX_REMEMBERED:])

    @property
    def shown(self) -> list[int]:
        """The fingerprints of the warnings that the user has seen."""
        return list(self._shown)

    def release(self, shown_elsewhere: Iterable[int] = ()) -> None:
        """Shows the warnings that were held back, unless another worker has shown them."""
        with self._lock:
            self._remember(shown_elsewhere)
            held, self._held = self._held, {}
            new = {key: arguments for key, arguments in held.items() if key not in self._shown}
            self._remember(new)
        for args, kwargs in new.values():
            self._show(*args, **kwargs)


def install(holds_back: bool) -> CommonWarnings:
    """Installs and returns the hook that deduplicates Python warnings across workers.

    There is one hook per process. Workers other than worker 0 set `holds_back`.
    """
    show = warnings.showwarning
    found = show if isinstance(show, CommonWarnings) else CommonWarnings(show)
    warnings.showwarning, found.holds_back = found, holds_back
    return found
