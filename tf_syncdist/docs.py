"""Prints a page of the manual, which messages cite as docs/PAGE.md."""

import annotationlib
import argparse
import inspect
import os
import pkgutil
import re
import sys
import textwrap
from pathlib import Path
from typing import Any

# setup.cfg installs the manual here, relative to the installation prefix.
_INSTALLED = Path("share", "doc", "tf-syncdist")

# A directive of mkdocstrings: the name of an object, and optionally a line of options.
_DIRECTIVE = re.compile(r"^::: (\S+)(?:\n +options: (.*))?", re.MULTILINE)
_COLUMNS = 96


def find_manual() -> Path | None:
    """Returns the folder of this installation's manual, or `None` if it has none."""
    package = Path(__file__).absolute().parent
    in_checkout = package.parent / "docs"
    # With pip's --user, --prefix or --target, the prefix is not `sys.prefix`.
    installed = [prefix / _INSTALLED for prefix in package.parents]
    for folder in (in_checkout, *installed):
        # Another project's docs/ may lie beside the package, so look for a distinctive page.
        if os.path.isfile(folder / "cutoffs.md"):
            return folder
    return None


def expand(page: str) -> str:
    """Replaces each directive by the signatures and docstrings that the site shows for it."""
    return _DIRECTIVE.sub(lambda found: _describe_with_members(*found.groups("")), page)


def _describe_with_members(path: str, options: str) -> str:
    owner = pkgutil.resolve_name(path)
    if listed := re.search(r"members: (false|\[.*?\])", options):
        names = re.findall(r"\w+", listed[1].removeprefix("false"))
    else:
        names = [name for name, member in vars(owner).items() if _is_documented(owner, member)]
    parts = [] if "show_root_heading: false" in options else [_describe(owner.__name__, owner)]
    prefix = f"{owner.__name__}." if parts else ""
    public = (name for name in names if not name.startswith("_"))
    return "\n\n".join(parts + [_describe(prefix + name, getattr(owner, name)) for name in public])


def _is_documented(owner: Any, member: Any) -> bool:
    """Returns whether `member` has its own docstring, and is neither a field nor an import."""
    if inspect.ismodule(owner):
        return getattr(member, "__module__", None) == owner.__name__
    return (inspect.isroutine(member) or isinstance(member, property)) and bool(member.__doc__)


def _describe(name: str, member: Any) -> str:
    signature = ""
    if inspect.isclass(member) and issubclass(member, BaseException):
        signature = f"({', '.join(base.__name__ for base in member.__bases__)})"
    elif callable(member):
        found = inspect.signature(member, annotation_format=annotationlib.Format.STRING)
        found = found.replace(parameters=[p for p in found.parameters.values() if p.name != "self"])
        signature = found.format(max_width=_COLUMNS - len(name), quote_annotation_strings=False)
    return f"{name}{signature}\n\n{textwrap.indent(inspect.getdoc(member) or '', '    ')}"


def main() -> None:
    """Prints the requested page, or the manual's location and the names of its pages."""
    parser = argparse.ArgumentParser(prog="tf-syncdist docs", description=__doc__)
    parser.add_argument(
        "page", nargs="?", help="for example keras or docs/keras.md; omit it to list the pages"
    )
    page = parser.parse_args().page
    manual = find_manual()
    if manual is None:
        sys.exit(
            "tf-syncdist docs: this installation has no manual. Read docs/ in the source code, or "
            "reinstall the package from a complete checkout."
        )
    names = sorted(path.stem for path in manual.glob("*.md"))
    if page is None:
        print(f"The manual is in {manual}. `tf-syncdist docs PAGE` prints one of its pages:")
        print("\n".join(f"  {name}" for name in names))
        return
    name = page.partition("#")[0].removeprefix("docs/").removesuffix(".md")
    if name not in names:
        parser.error(
            f"the page must be part of the manual. Received: page={page!r}. Choose one of "
            f"{', '.join(names)}."
        )
    text = (manual / f"{name}.md").read_text(encoding="utf-8")
    # The pages are UTF-8, which the locale's encoding may not cover.
    sys.stdout.buffer.write(expand(text).encode())


if __name__ == "__main__":
    main()
