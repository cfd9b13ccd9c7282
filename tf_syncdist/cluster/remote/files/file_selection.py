"""Selects the files that `--copy` sends: no environments, no secrets, nothing that Git ignores."""

import dataclasses
import fnmatch
import os
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path

from tf_syncdist.cluster.agent.file_receiver import file_info
from tf_syncdist.cluster.agent.file_sender import is_environment, is_never_copied
from tf_syncdist.cluster.agent.protocol import FileInfo
from tf_syncdist.cluster.launcher.arguments import LaunchError

SECRET_PATTERNS = (
    *(".env", ".env.*", "*.env", ".envrc", ".netrc", ".pypirc", ".npmrc", ".git-credentials"),
    *(".ssh", ".aws", ".azure", ".gnupg", ".kube", ".docker", ".secrets"),
    *("id_rsa*", "id_dsa*", "id_ecdsa*", "id_ed25519*", "*.pem", "*.key", "*.p12", "*.pfx"),
    *("kaggle.json", "*credentials.json", "service?account*.json", "client_secret*.json"),
    *("secrets.json", "secrets.toml", "secrets.yaml", "secrets.yml"),
)

_GIT_SECONDS = 120.0
_LIST_IGNORED = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")


@dataclasses.dataclass
class FileSelection:
    """The files to send, and the paths that are left out, by reason."""

    files: list[FileInfo] = dataclasses.field(default_factory=list)
    left_out: dict[str, list[str]] = dataclasses.field(default_factory=dict)


def select_files(root: Path, required: Collection[str] = ()) -> FileSelection:
    """Lists a project folder. The `required` files are selected even if Git ignores them.

    Raises:
        LaunchError: If a folder cannot be read, or a .gitignore file cannot be evaluated.
    """
    selection = FileSelection()
    ignored: set[Path] = set()
    # The folders whose ignore rules are in `ignored`, including those of their subfolders.
    evaluated: list[Path] = []
    pending = [root]
    while pending:
        folder = pending.pop()
        names = _list_folder(folder)
        is_covered = any(folder.is_relative_to(other) for other in evaluated)
        may_have_rules = ".gitignore" in names or (folder == root and _is_in_repository(root))
        if ".git" in names or (may_have_rules and not is_covered):
            ignored |= _ignored_by_git(folder, names)
            evaluated.append(folder)
        for path in (folder / name for name in names if not is_never_copied(name)):
            relative = str(path.relative_to(root))
            if reason := _reason_to_leave_out(path, ignored):
                if relative not in required:
                    selection.left_out.setdefault(reason, []).append(relative)
            elif path.is_dir() and not path.is_symlink():
                pending.append(path)
            elif relative not in required:
                _add(selection, root, relative)
    for relative in required:
        # A linked folder is sent as a link. Writing through it would change files elsewhere.
        if not any((root / parent).is_symlink() for parent in Path(relative).parents[:-1]):
            _add(selection, root, relative)
    return selection


def _add(selection: FileSelection, root: Path, relative: str) -> None:
    try:
        info = file_info(str(root), relative)
    except FileNotFoundError:
        return
    if info is not None:
        selection.files.append(info)


def _list_folder(folder: Path) -> list[str]:
    try:
        return sorted(os.listdir(folder))
    except OSError as error:
        raise LaunchError(
            f"--copy cannot read {folder} ({error.strerror}). Add it to .gitignore, or make it "
            "readable."
        ) from None


def _reason_to_leave_out(path: Path, ignored: Collection[Path]) -> str:
    if is_environment(path):
        return "environments"
    if any(fnmatch.fnmatchcase(path.name.lower(), pattern) for pattern in SECRET_PATTERNS):
        return "possible secrets"
    return "ignored by Git" if path in ignored else ""


def _is_in_repository(folder: Path) -> bool:
    return any(os.path.exists(parent / ".git") for parent in folder.parents)


def _ignored_by_git(folder: Path, names: Collection[str]) -> set[Path]:
    """Returns the ignored paths below a folder, which need not be in a repository."""
    if shutil.which("git") is None:
        if ".gitignore" not in names:
            return set()
        raise LaunchError(
            f"--copy needs the program `git` to evaluate {folder / '.gitignore'}, but there is "
            "none on PATH. Install it, for example with `sudo apt install git`."
        )
    listed = _git(folder, _LIST_IGNORED)
    # "./" means that an enclosing repository ignores the whole project.
    if listed.returncode or b"./" in listed.stdout.split(b"\0"):
        with tempfile.TemporaryDirectory(prefix="tf_syncdist") as empty_repository:
            _git(folder, ["init", "--quiet", "--bare", empty_repository])
            listed = _git(
                folder, [f"--git-dir={empty_repository}", "--work-tree=.", *_LIST_IGNORED]
            )
    if listed.returncode:
        raise LaunchError(
            f"--copy could not evaluate the .gitignore files in {folder}: "
            f"{listed.stderr.decode(errors='replace')}"
        )
    return {folder / os.fsdecode(path) for path in listed.stdout.split(b"\0") if path}


def _git(folder: Path, arguments: Sequence[str]) -> subprocess.CompletedProcess[bytes]:
    try:
        return subprocess.run(
            ["git", *arguments],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=_GIT_SECONDS,
        )
    except subprocess.TimeoutExpired:
        raise LaunchError(
            f"--copy waited {_GIT_SECONDS:g} s for git to list the files in {folder}. Add folders "
            "with many files, such as datasets, to .gitignore."
        ) from None
