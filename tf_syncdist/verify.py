"""Checks that a script trains the same on several workers as in plain Keras.

usage: tf-syncdist verify [options] SCRIPT [arguments]

Runs the unchanged script in plain Keras and on workers, from the same weights and batches, with
each `fit` call shortened to a few steps. Files that the script writes go to a temporary folder.

  --num_workers=N      how many workers to compare with; default 2
  --steps=K            steps in each of the two shortened epochs; default 3
  --max_fits=K         stop the script after this many `fit` calls; default 20
  --timeout_seconds=S  time limit of each run of the script; default 900
  --keep_files         keep the temporary folder, with each run's output and files

Options before the script are this command's, all after it are the script's.
`-m MODULE` may stand in place of the script.

exit status: 0 same, 1 different, 2 invalid arguments, 3 not (fully) compared

example: tf-syncdist verify --num_workers=3 train.py --learning_rate=0.01
"""

import argparse
import functools
import math
import os
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Sequence

from tf_syncdist.cluster.launcher import arguments
from tf_syncdist.cluster.operating_system import exit_unless_linux
from tf_syncdist.verification import runs
from tf_syncdist.verification.comparison import report, verdicts
from tf_syncdist.verification.files import landlock
from tf_syncdist.verification.plans import RunPlan

_STATUSES = {verdicts.SAME: 0, verdicts.DIFFERENT: 1, verdicts.NOT_COMPARED: 3}
_INTERRUPTED_STATUS = 128 + signal.SIGINT
_MINIMUMS = {"num_workers": 2, "steps": 1, "max_fits": 1, "timeout_seconds": 1}
_WITH_LANDLOCK = (
    "The contents of your local files are protected. A child program can still change their "
    'permissions and times; see "Your files" in docs/verify.md.'
)
_WITHOUT_LANDLOCK = (
    "This kernel has no Landlock, so writes that are not redirected change your files: those of "
    "child programs, of native libraries such as SQLite and OpenCV, and of some TensorFlow "
    'operations. Verify such a script in a copy of its folder; see "Your files" in docs/verify.md.'
)

_say = functools.partial(print, file=sys.stderr, flush=True)


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Returns the options, and the script with its arguments as `command`."""
    parser = argparse.ArgumentParser(
        "tf-syncdist verify", "%(prog)s [options] SCRIPT [arguments]", allow_abbrev=False
    )
    parser.format_help = lambda: __doc__  # type: ignore[method-assign]
    parser.add_argument("--num_workers", type=int, default=2)
    parser.add_argument("--steps", type=int, default=RunPlan.steps)
    parser.add_argument("--max_fits", type=int, default=RunPlan.max_fits)
    parser.add_argument("--timeout_seconds", type=float, default=900.0)
    parser.add_argument("--keep_files", action="store_true")
    parser.add_argument("-m", dest="module", nargs=argparse.REMAINDER)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args(argv)
    if options.module is not None:
        options.command = ["-m", *options.module, *options.command]
    elif options.command[:1] == ["--"]:
        del options.command[0]
    for name, minimum in _MINIMUMS.items():
        value = getattr(options, name)
        if not minimum <= value < math.inf:
            parser.error(
                f"--{name} must be a finite number of at least {minimum}. Received: "
                f"{name}={value}. Omit the flag to use the default of {parser.get_default(name):g}."
            )
    try:
        arguments.check_arguments(options.command, options.num_workers, None)
    except arguments.LaunchError as error:
        parser.error(str(error).replace("the launcher's flags", "the options"))
    return options


def main(argv: Sequence[str]) -> int:
    """Verifies the script in `argv`, prints the report, and returns the exit status."""
    options = parse(argv)
    exit_unless_linux("verify")
    # SIGTERM must remove the temporary folder too.
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    folder = os.path.realpath(tempfile.mkdtemp(prefix="tf_syncdist_verify_"))
    try:
        _say(_WITH_LANDLOCK if landlock.confine_writes(folder) else _WITHOUT_LANDLOCK)
        plan = RunPlan(folder, steps=options.steps, max_fits=options.max_fits)
        findings = runs.verify(
            options.command, plan, options.num_workers, options.timeout_seconds, _say
        )
        print(f"\n{report.render(findings, options.num_workers)}", flush=True)
        if findings.gaps and not options.keep_files:
            _say("To see the script's output, add --keep_files.")
        return _STATUSES[findings.status]
    except KeyboardInterrupt:
        return _INTERRUPTED_STATUS
    except Exception:
        # Python's own status for an exception would read as "different".
        traceback.print_exc()
        return _STATUSES[verdicts.NOT_COMPARED]
    finally:
        if options.keep_files:
            _say(f"The output and the files of each run are in {folder}.")
        else:
            shutil.rmtree(folder, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
