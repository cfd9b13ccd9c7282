"""Restarts a program in the fork server when it is about to import TensorFlow.

The original process stays as the fork's proxy; see multi_worker/forked.py. So a test can run a
command as it is documented, whichever process starts the workers, and on whichever test host.
"""

import os
import runpy
import sys

_CLIENT = os.path.join(os.path.dirname(__file__), os.pardir, "multi_worker", "forked.py")
# This program creates files before it imports TensorFlow, so it cannot start twice.
_FORKED_AT_ONCE = ["-m", "tf_syncdist.verification.script.main"]


def install(address: str) -> None:
    """Must be called before the program's first line runs, with the fork server's address."""
    hook = _ForkOnImport(address)
    if sys.orig_argv[1:3] == _FORKED_AT_ONCE:
        hook.restart()
    sys.meta_path.insert(0, hook)


class _ForkOnImport:
    def __init__(self, address: str) -> None:
        self._address = address
        self._pid = os.getpid()
        self._environment = dict(os.environ)
        self._directory = os.getcwd()

    def find_spec(self, name: str, *_: object) -> None:
        if name not in ("keras", "tensorflow"):
            return
        if sys._getframe(2).f_globals["__name__"] == "importlib.util":
            return  # The program only asks whether the library is installed.
        if self._can_restart():
            self.restart()

    def restart(self) -> None:
        run_proxy = runpy.run_path(_CLIENT)["run_proxy"]
        os._exit(run_proxy(self._address, sys.orig_argv[1:], self._environment, self._directory))

    def _can_restart(self) -> bool:
        first_argument = sys.orig_argv[1]
        if os.getpid() != self._pid or (first_argument.startswith("-") and first_argument != "-m"):
            return False
        if "keras" in sys.modules or "tensorflow" in sys.modules:
            return False
        if os.environ.get("TF_USE_LEGACY_KERAS", "0") != "0":
            return False
        # The code before the import runs twice. A worker only prepares itself there, but the
        # functions of another program may already have started a job.
        return "TF_CONFIG" in self._environment or not _is_called_by_function()


def _is_called_by_function() -> bool:
    frame = sys._getframe()
    while frame := frame.f_back:
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        is_importer = package in (__name__, "importlib", "runpy")
        if not is_importer and frame.f_code.co_name != "<module>":
            return True
    return False
