"""usage: tf-syncdist COMMAND [options]

  launch        run a training script as several workers, on one or more hosts
  status        show what a launched job is doing, or how it has ended
  logs          print or follow its log
  stop          let it save a checkpoint, and end it
  backups       list the backups in a directory, or choose the one to resume from
  verify        check that a script trains the same on workers as in plain Keras
  simulate      predict the speed of a job with slow workers or slow links
  aggregator    run the aggregator as a process of its own
  train-cutoff  train a model of the workers' step times for LearnedCutoff
  docs          print a page of the manual, which messages cite as docs/PAGE.md

  --version     print the version

`tf-syncdist COMMAND --help` lists the options of a command.
"""

import runpy
import sys

import tf_syncdist
from tf_syncdist.cluster.operating_system import exit_unless_linux

_MODULES = {
    "launch": "tf_syncdist.launch",
    "backups": "tf_syncdist.checkpoints.backups_command",
    "verify": "tf_syncdist.verify",
    "simulate": "tf_syncdist.simulate",
    "aggregator": "tf_syncdist.aggregator",
    "train-cutoff": "tf_syncdist.train_cutoff",
    "docs": "tf_syncdist.docs",
}

_USAGE_STATUS = 2


def main() -> int:
    """Runs the command that the first argument names, as `python -m` would."""
    command = sys.argv[1] if len(sys.argv) > 1 else ""
    if command == "--version":
        print(f"tf-syncdist {tf_syncdist.__version__}")
        return 0
    if command in ("--help", "-h"):
        print(__doc__, end="")
        return 0
    if command in ("status", "logs", "stop"):
        exit_unless_linux(command)
        from tf_syncdist.cluster.unattended import job_commands

        return job_commands.main(command, sys.argv[2:])
    if command not in _MODULES:
        problem = f"unknown command {command!r}" if command else "a command is required"
        print(f"tf-syncdist: error: {problem}\n\n{__doc__}", end="", file=sys.stderr)
        return _USAGE_STATUS
    del sys.argv[1]
    # Each command defines its own global flags, so only one of them can be imported.
    runpy.run_module(_MODULES[command], run_name="__main__", alter_sys=True)
    return 0
