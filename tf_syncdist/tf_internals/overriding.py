"""Overrides attributes of an object for a while."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any


@contextlib.contextmanager
def changed(owner: object, attributes: Mapping[str, Any]) -> Iterator[None]:
    """Gives an object other attributes for a while, in place of its own or its class' ones."""
    own = vars(owner)
    before = {name: own[name] for name in attributes if name in own}
    own.update(attributes)
    try:
        yield
    finally:
        for name in attributes:
            own.pop(name, None)
        own.update(before)
