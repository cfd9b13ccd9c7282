"""Routes Python's own file functions through an overlay, for the rest of the process.

`pathlib`, `shutil`, `zipfile`, NumPy and pandas all end in these functions.
"""

import builtins
import contextlib
import functools
import io
import os
import sys
import threading
import types
from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.verification.files.overlay import FileOverlay

_READERS = ("stat", "access", "chdir", "statvfs", "listxattr", "getxattr")
_LINK_READERS = ("lstat", "readlink")
_MODIFIERS = ("chmod", "chown", "utime", "truncate", "setxattr", "removexattr")
_CREATORS = ("mkdir", "mkfifo")
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
# Their classes keep file functions in attributes and default arguments.
_CAPTURING_MODULES = ("glob", "pathlib", "tempfile")

_thread = threading.local()


@contextlib.contextmanager
def unhooked() -> Iterator[None]:
    """Gives this thread the real file system, as the overlay itself needs it."""
    before = getattr(_thread, "is_unhooked", False)
    _thread.is_unhooked = True
    try:
        yield
    finally:
        _thread.is_unhooked = before


def install(overlay: FileOverlay) -> None:
    """Replaces the file functions of `os`, `io` and `builtins`."""
    calls = _Calls(overlay)
    handlers: dict[str, Callable[..., Any]] = {
        **dict.fromkeys(_READERS, calls.read),
        **dict.fromkeys(_LINK_READERS, calls.read_link),
        **dict.fromkeys(_MODIFIERS, calls.modify),
        **dict.fromkeys(_CREATORS, calls.create),
        **dict.fromkeys(("remove", "unlink"), calls.remove),
        **dict.fromkeys(("rename", "replace"), calls.rename),
        "open": calls.open_descriptor,
        "rmdir": calls.rmdir,
        "link": calls.link,
        "symlink": calls.symlink,
        "listdir": calls.listdir,
        "scandir": calls.scandir,
    }
    hooks = {id(getattr(os, name)): _Hook(getattr(os, name), h) for name, h in handlers.items()}
    hooks[id(io.open)] = _Hook(builtins.open, calls.open_file)
    for name, module in list(sys.modules.items()):
        # The import system uses `posix` and `_io`, and is faster without hooks.
        if isinstance(module, types.ModuleType) and name not in ("posix", "_io"):
            _rebind(module, hooks)
            if name.partition(".")[0] in _CAPTURING_MODULES:
                for value in list(vars(module).values()):
                    if isinstance(value, type) and value.__module__ == name:
                        _rebind(value, hooks)


def _rebind(owner: Any, hooks: dict[int, _Hook]) -> None:
    """Replaces all references that a module or a class has to the original functions."""
    for name, value in list(vars(owner).items()):
        function = value.__func__ if type(value) is staticmethod else value
        if id(function) in hooks:
            setattr(owner, name, hooks[id(function)])
        elif isinstance(owner, type) and isinstance(value, types.FunctionType):
            if value.__defaults__:
                value.__defaults__ = tuple(hooks.get(id(d), d) for d in value.__defaults__)


class _Hook:
    """Like a built-in function, and unlike a Python function, it does not bind as a method."""

    def __init__(self, original: Callable[..., Any], handler: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self._original, self._handler = original, handler

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        # An opener chooses the path itself, and passes it to `os.open`.
        if getattr(_thread, "is_unhooked", False) or kwargs.get("opener"):
            return self._original(*args, **kwargs)
        with unhooked():
            return self._handler(self._original, *args, **kwargs)


class _Calls:
    """The handlers. Each gets the original function, followed by that function's arguments."""

    def __init__(self, overlay: FileOverlay) -> None:
        self._overlay = overlay

    def open_file(
        self, original: Callable, file: Any, mode: str = "r", *args: Any, **kwargs: Any
    ) -> Any:
        if isinstance(file, int):
            return original(file, mode, *args, **kwargs)
        if set(mode).isdisjoint("wax+"):
            return self.read(original, file, mode, *args, **kwargs)
        place = self._overlay.for_writing(_text(file), keep="w" not in mode)
        return original(place, mode, *args, **kwargs)

    def open_descriptor(
        self, original: Callable, path: Any, flags: int, *args: Any, **kwargs: Any
    ) -> Any:
        text = _text(path, kwargs.pop("dir_fd", None))
        follow = not flags & (os.O_NOFOLLOW | os.O_EXCL)
        if flags & _WRITE_FLAGS:
            keep = bool(flags & os.O_EXCL or not flags & os.O_TRUNC)
            place = self._overlay.for_writing(text, keep, follow)
        else:
            place = self._overlay.for_reading(text, follow)
        return original(place, flags, *args, **kwargs)

    def read(self, original: Callable, path: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(path, int):
            return original(path, *args, **kwargs)
        text = _text(path, kwargs.pop("dir_fd", None))
        place = self._overlay.for_reading(text, kwargs.get("follow_symlinks", True))
        return original(_like(path, place), *args, **kwargs)

    def read_link(self, original: Callable, path: Any, dir_fd: int | None = None) -> Any:
        return original(_like(path, self._overlay.for_reading(_text(path, dir_fd), follow=False)))

    def modify(self, original: Callable, path: Any, *args: Any, **kwargs: Any) -> Any:
        if isinstance(path, int):
            return original(path, *args, **kwargs)
        text = _text(path, kwargs.pop("dir_fd", None))
        place = self._overlay.for_writing(text, follow=kwargs.get("follow_symlinks", True))
        return original(place, *args, **kwargs)

    def create(self, original: Callable, path: Any, *args: Any, **kwargs: Any) -> Any:
        text = _text(path, kwargs.pop("dir_fd", None))
        return original(self._overlay.for_writing(text, follow=False), *args, **kwargs)

    def remove(self, _: Callable, path: Any, dir_fd: int | None = None) -> None:
        self._overlay.remove(_text(path, dir_fd))

    def rmdir(self, _: Callable, path: Any, dir_fd: int | None = None) -> None:
        self._overlay.rmdir(_text(path, dir_fd))

    def rename(self, _: Callable, src: Any, dst: Any, **folders: int | None) -> None:
        source = _text(src, folders.get("src_dir_fd"))
        self._overlay.rename(source, _text(dst, folders.get("dst_dir_fd")))

    def link(self, original: Callable, src: Any, dst: Any, **kwargs: Any) -> None:
        # A hard link to the lower file would let the script write to it.
        source = self._overlay.for_writing(_text(src, kwargs.pop("src_dir_fd", None)))
        target = _text(dst, kwargs.pop("dst_dir_fd", None))
        original(source, self._overlay.for_writing(target, follow=False), **kwargs)

    def symlink(self, original: Callable, src: Any, dst: Any, *args: Any, **kwargs: Any) -> None:
        self.create(functools.partial(original, src), dst, *args, **kwargs)

    def listdir(self, original: Callable, path: Any = None) -> Any:
        path = "." if path is None else path
        if not self._overlay.is_changed(_text(path)):
            return self.read(original, path)
        return [_like(path, name) for name in self._overlay.listdir(_text(path))]

    def scandir(self, original: Callable, path: Any = None) -> Any:
        path = "." if path is None else path
        folder = _text(path)
        if not self._overlay.is_changed(folder):
            return self.read(original, path)
        shown = "" if isinstance(path, int) else os.fspath(path)
        names = self._overlay.listdir(folder)
        return _Entries([_Entry(folder, shown, _like(path, name)) for name in names])


class _Entry:
    """An `os.DirEntry` of a directory that has both upper and lower files."""

    def __init__(self, folder: str, shown_folder: Any, name: Any) -> None:
        self.name, self.path = name, os.path.join(shown_folder, name)
        self._full = os.path.join(folder, os.fsdecode(name))

    def __fspath__(self) -> Any:
        return self.path

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        return os.stat(self._full, follow_symlinks=follow_symlinks)

    def inode(self) -> int:
        return os.lstat(self._full).st_ino

    def is_symlink(self) -> bool:
        return os.path.islink(self._full)

    def is_junction(self) -> bool:
        return False

    def is_dir(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isdir(self._full) and (follow_symlinks or not self.is_symlink())

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return os.path.isfile(self._full) and (follow_symlinks or not self.is_symlink())


class _Entries(contextlib.AbstractContextManager):
    """The iterator that `os.scandir` returns."""

    def __init__(self, entries: list[_Entry]) -> None:
        self._entries = iter(entries)

    def __iter__(self) -> _Entries:
        return self

    def __next__(self) -> _Entry:
        return next(self._entries)

    def __exit__(self, *_: object) -> None:
        pass

    def close(self) -> None:
        pass


def _text(path: Any, dir_fd: int | None = None) -> str:
    """Returns a path as a string, also if it is a descriptor or relative to one."""
    if isinstance(path, int):
        return os.readlink(f"/proc/self/fd/{path}")
    return os.fsdecode(path) if dir_fd is None else os.path.join(_text(dir_fd), os.fsdecode(path))


def _like(path: Any, text: str) -> Any:
    """Returns `text` as bytes if `path` is bytes, because that decides the type of results."""
    return os.fsencode(text) if isinstance(path, bytes) else text
