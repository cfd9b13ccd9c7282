"""`python imitate.py SYSTEM PROGRAM ...` runs a script or module without what that system lacks."""

import importlib
import os
import platform
import re
import runpy
import sys

_LINUX_ONLY = {
    "os": "sched_[gs]et(aff|sched|param).*|SCHED_(BATCH|IDLE)|memfd_create|pidfd_open|eventfd.*|"
    "waitid|pipe2|posix_fa.*|fdatasync|.*xattr|O_PATH|O_TMPFILE|copy_file_range|splice",
    "signal": "sigtimedwait|sigwaitinfo|pidfd_send_signal|SIGRT.*|SIGPWR",
    "socket": "TCP_KEEPIDLE|TCP_USER_TIMEOUT|TCP_INFO|TCP_QUICKACK|SO_PEERCRED",
    "time": "CLOCK_BOOTTIME|pthread_getcpuclockid",
    "select": "epoll",
    "resource": "prlimit|RUSAGE_THREAD",
    "fcntl": "F_.*SEAL.*|F_[GS]ETPIPE_SZ",
}
_POSIX_ONLY = {"os": "fork|register_at_fork|killpg", "signal": "SIGHUP|SIGKILL|SIGPIPE"}


def _remove(patterns: dict[str, str]) -> None:
    for module, pattern in patterns.items():
        names = vars(importlib.import_module(module))
        for name in [name for name in names if re.fullmatch(pattern, name)]:
            del names[name]


def _hide_linux_files(event: str, arguments: tuple) -> None:
    if event in ("open", "os.listdir", "os.scandir"):
        if re.match("/(proc|sys|dev/shm)(/|$)", str(arguments[0])):
            raise FileNotFoundError(arguments[0])


_, system, *sys.argv = sys.argv
is_script = sys.argv[0].endswith(".py")
_remove(_LINUX_ONLY)
# Python defines it so where it lacks `sched_getaffinity`.
os.process_cpu_count = os.cpu_count
if is_script:
    import keras  # noqa: F401 - TensorFlow's Linux build must find its own libraries.
if system == "Windows":
    _remove(_POSIX_ONLY)
    sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios"]))
platform.system = lambda: system
sys.addaudithook(_hide_linux_files)
if is_script:
    runpy.run_path(sys.argv[0], run_name="__main__")
else:
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
