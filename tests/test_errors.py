"""Each error is explained where its message sends the user."""

import inspect
import re
from pathlib import Path

import pytest

from tf_syncdist import errors

_PAGE = (Path(__file__).parents[1] / "docs" / "troubleshooting.md").read_text()
_EXCEPTIONS = _PAGE.split("\n## Exceptions\n")[1]
_SECTIONS = dict(re.findall(r"^### (\w+)\n(.*?)(?=^##|\Z)", _EXCEPTIONS, re.DOTALL | re.MULTILINE))
_CLASSES = [
    name
    for name, value in vars(errors).items()
    if inspect.isclass(value) and issubclass(value, BaseException)
]


@pytest.mark.parametrize("name", _CLASSES)
def test_a_class_has_a_section_and_points_to_it(name: str) -> None:
    assert _SECTIONS[name].strip()
    last = inspect.getdoc(getattr(errors, name)).splitlines()[-1]
    assert last == f"See docs/troubleshooting.md#{name.lower()}."


def test_the_page_explains_nothing_else() -> None:
    assert sorted(_SECTIONS) == sorted(_CLASSES)
    assert all(issubclass(getattr(errors, name), errors.SyncDistError) for name in _CLASSES)
