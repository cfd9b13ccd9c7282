"""Each error is explained in its docstring, which the API reference shows."""

import inspect
import re
from pathlib import Path

import pytest

from tf_syncdist import errors

_DOCS = Path(__file__).parents[1] / "docs"
_CLASSES = [
    name
    for name, value in vars(errors).items()
    if inspect.isclass(value) and issubclass(value, BaseException)
]


@pytest.mark.parametrize("name", _CLASSES)
def test_a_class_explains_itself_and_cites_existing_sections(name: str) -> None:
    error = getattr(errors, name)
    assert issubclass(error, errors.SyncDistError)
    explanation = " ".join(error.__doc__.partition("\n\n")[2].split())
    assert explanation
    for section, page in re.findall(r'(?:"([^"]+)" in )?docs/(\w+\.md)', explanation):
        headings = re.findall(r"^#+ (.*)", (_DOCS / page).read_text(), re.MULTILINE)
        assert headings and (not section or section in headings)


def test_the_reference_shows_all_classes() -> None:
    section = (_DOCS / "api.md").read_text().split("\n## Exceptions\n")[1].partition("\n## ")[0]
    entries = re.findall(r"^::: tf_syncdist\.errors\.?(\w*)", section, re.MULTILINE)
    assert entries == [""] or sorted(entries) == sorted(_CLASSES)
