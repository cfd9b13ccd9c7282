"""The logs of a training step for the global batch, which are computed only if they are read."""

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

_UNKNOWN = object()


class GlobalLogs(dict):
    """A `dict` for Keras' callbacks, whose values appear at the first access to them.

    With a deferred update, that access waits for the round. A later one gives the same values,
    however many steps have followed.

    Args:
        keys: The names of the logs.
        compute: Returns the logs for some keys.
    """

    def __init__(
        self, keys: Iterable[str], compute: Callable[[list[str]], Mapping[str, Any]]
    ) -> None:
        super().__init__(dict.fromkeys(keys, _UNKNOWN))
        self._compute = compute

    def _fill(self, *keys: str) -> None:
        """Computes some logs, or all."""
        wanted = [k for k in keys or super().keys() if dict.get(self, k) is _UNKNOWN]
        if wanted:
            found = self._compute(wanted)
            super().update({key: found[key] for key in wanted})

    def complete(self) -> None:
        """Computes all logs, and releases what that needed."""
        self._fill()
        self._compute = dict.fromkeys

    def __getitem__(self, key: str) -> Any:
        self._fill(key)
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self._fill(key)
        return super().get(key, default)

    def __iter__(self) -> Iterator[str]:
        # Without this method, `dict(logs)` and `**logs` would bypass `__getitem__`.
        return super().__iter__()

    def copy(self) -> dict[str, Any]:
        return dict(self.items())

    def __deepcopy__(self, memo: dict) -> dict[str, Any]:
        return copy.deepcopy(self.copy(), memo)

    def __reduce_ex__(self, protocol: Any) -> tuple:
        return dict, (self.copy(),)


def _after_filling(name: str) -> Callable:
    def method(logs: GlobalLogs, *args: Any) -> Any:
        for each in (logs, *args):
            if isinstance(each, GlobalLogs):
                each._fill()
        return getattr(dict, name)(logs, *args)

    return method


for _name in "items values pop popitem setdefault __eq__ __ne__ __or__ __ror__ __repr__".split():
    setattr(GlobalLogs, _name, _after_filling(_name))
