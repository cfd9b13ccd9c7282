"""The user's project: its folder, its place on other hosts, and the code that its script uses."""

import ast
import dataclasses
import os
import warnings
from collections.abc import Iterator, Sequence
from pathlib import Path

from tf_syncdist.cluster.agent.file_sender import is_environment
from tf_syncdist.cluster.launcher.arguments import LaunchError

# Bounds the search for Python files in a folder that also holds a dataset.
_MAX_SCANNED_ENTRIES = 20_000


@dataclasses.dataclass(frozen=True)
class Project:
    """The files of a job, and how their paths translate to other hosts.

    Attributes:
        root: The folder that is compared with other hosts and that `--copy` sends.
        script: The file that workers run, or `None` for an installed module.
        command: The script and its arguments, as the user typed them.
        workdir: The value of `--workdir`, or "" if paths are the same on all hosts.
    """

    root: Path
    script: Path | None
    command: Sequence[str]
    workdir: str

    @classmethod
    def of(cls, command: Sequence[str], workdir: str) -> Project:
        """Returns the project of a command that runs in the current directory."""
        directory, script = Path.cwd(), _script_of(command)
        root = directory
        if script and (not script.is_relative_to(directory) or _is_too_broad(directory)):
            root = script.parent
            if command[0] == "-m":
                root = directory / script.relative_to(directory).parts[0]
                root = root if root.is_dir() else directory
        return cls(root, script, command, workdir)

    @property
    def remote_directory(self) -> str:
        """The working directory on other hosts."""
        return self.workdir or os.getcwd()

    @property
    def remote_command(self) -> list[str]:
        """The script and its arguments on other hosts."""
        first, *arguments = self.command
        if first != "-m" and self.workdir:
            first = os.path.join(".", self.remote_path(first))
        return [first, *arguments]

    def remote_path(self, path: str | Path) -> str:
        """Returns a local path's counterpart: absolute, or relative to `remote_directory`."""
        local = Path(os.path.abspath(path))
        base = Path.cwd() if self.root.is_relative_to(Path.cwd()) else self.root
        if self.workdir and local.is_relative_to(base):
            return str(local.relative_to(base))
        return str(local)

    def check_copyable(self) -> None:
        """Raises a `LaunchError` if `--copy` would send a whole home directory or file system."""
        if _is_too_broad(self.root):
            raise LaunchError(
                "--copy sends the whole project folder, so the script needs a folder of its own. "
                f"Received: a script in {self.root}. Move it to a new folder."
            )

    def imported_files(self) -> list[str]:
        """Returns the script and the files below `root` that its `import` statements reach."""
        if self.script is None:
            return []
        first = Path.cwd() if self.command[0] == "-m" else self.script.parent
        python_path = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        search_path = [first, *(Path(os.path.abspath(entry)) for entry in python_path)]
        found, pending = {self.script}, [self.script]
        while pending:
            for file in _imports_of(pending.pop(), search_path):
                if file not in found and file.is_relative_to(self.root):
                    found.add(file)
                    pending.append(file)
        return sorted(str(file.relative_to(self.root)) for file in found)

    def python_files(self) -> list[str]:
        """Returns the Python files below `root`, as far as a bounded search finds them."""
        found: list[str] = []
        scanned = 0
        for directory, folders, names in os.walk(self.root):
            relative = Path(directory).relative_to(self.root)
            found += [str(relative / name) for name in names if name.endswith(".py")]
            scanned += len(folders) + len(names)
            if scanned > _MAX_SCANNED_ENTRIES or _is_too_broad(self.root):
                break
            folders[:] = [
                name
                for name in folders
                if not name.startswith(".") and not is_environment(Path(directory, name))
            ]
        return found


def _is_too_broad(folder: Path) -> bool:
    return Path(os.path.realpath(os.path.expanduser("~"))).is_relative_to(folder.resolve())


def _script_of(command: Sequence[str]) -> Path | None:
    if command[0] != "-m":
        path = Path(os.path.abspath(command[0]))
        return path / "__main__.py" if path.is_dir() else path
    module = Path.cwd().joinpath(*command[1].split("."))
    candidates = (Path(f"{module}.py"), module / "__main__.py")
    return next((path for path in candidates if os.path.isfile(path)), None)


def _imports_of(file: Path, search_path: Sequence[Path]) -> Iterator[Path]:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            tree = ast.parse(file.read_bytes())
    except OSError, SyntaxError, ValueError, RecursionError:
        # The workers will report the error.
        return
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _module_files(alias.name, search_path)
        elif isinstance(node, ast.ImportFrom):
            bases = list(file.parents)[node.level - 1 : node.level] if node.level else search_path
            for alias in node.names:
                yield from _module_files(f"{node.module or ''}.{alias.name}".lstrip("."), bases)


def _module_files(name: str, search_path: Sequence[Path]) -> Iterator[Path]:
    """Yields the files that importing a dotted name runs."""
    parts = name.split(".")
    if parts[0] == "tf_syncdist":
        # The package has a check of its own.
        return
    for base in search_path:
        for length in range(1, len(parts) + 1):
            module = base.joinpath(*parts[:length])
            yield from filter(os.path.isfile, (Path(f"{module}.py"), module / "__init__.py"))
