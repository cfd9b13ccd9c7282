"""Runs a training script as several workers, on this machine or on several.

usage: python -m tf_syncdist.launch --num_workers=N [options] SCRIPT [arguments]
       python -m tf_syncdist.launch --hosts=A,B:2 [options] SCRIPT [arguments]

  --num_workers=N      how many processes run the script; 2:6 for an elastic job
  --hosts=A,B:2        run one worker on host A and two on B, over ssh
  --hostfile=FILE      read the hosts from a file, with lines like `B slots=2`
  --copy               send the project folder there, and fetch the results
  --env=A,B            forward these environment variables to them, too
  --log_dir=DIR        keep a log there, for tf-syncdist status, logs and stop
  --detach             run the job in the background
  --status_port=8080   serve the status page (dashboard), and print its link
  --max_restarts=K     restart each task that fails, up to K times
  --stop_on_failure    end all tasks as soon as one has failed permanently
  --gpus_per_worker=K  GPUs per worker; by default one, or all for a lone worker
  --num_ps=N           run N aggregation services in processes of their own
  --ps_hosts=C,D       with --hosts, run them on hosts C and D
  --helpfull           list all options

Options before the script are the launcher's, all after it are the script's.
`-m MODULE` may stand in place of the script.

example: python -m tf_syncdist.launch --num_workers=3 train.py --epochs=5
"""

import functools
import math
from collections.abc import Callable, Sequence

from absl import app, flags

from tf_syncdist.cluster.launcher import arguments, launcher
from tf_syncdist.cluster.launcher.job_observer import JobObserver
from tf_syncdist.cluster.operating_system import exit_unless_linux
from tf_syncdist.cluster.remote import remote_job
from tf_syncdist.cluster.unattended import logged_job

flags.DEFINE_string(
    "num_workers",
    "0",
    "Number of worker processes. For a strategy with elastic=True, 2:6 starts 2 of at most 6; "
    "send the launcher SIGTTIN to add a worker, or SIGTTOU to remove one.",
)
flags.DEFINE_string(
    "hosts",
    None,
    "ssh destinations that run the workers, such as 10.0.0.1,me@gpu-2:4,node[01-04] for four "
    "workers on gpu-2 and one on each other host; or a host file. Default: this machine.",
)
flags.DEFINE_string(
    "hostfile",
    None,
    "File with a host on each line, such as `gpu-2 slots=4` or `gpu-2:4`; # starts a comment.",
)
flags.DEFINE_boolean(
    "copy",
    False,
    "Whether to send the project folder to the hosts. Environments, secrets and files that Git "
    "ignores are left out. A newer file that a host has written is kept, and nothing is deleted. "
    "Modules that the script imports are always sent, but never the whole home directory.",
)
flags.DEFINE_boolean(
    "fetch",
    True,
    "Whether --copy fetches the files that have changed in the project folder of a chief's host, "
    "except backups, into a new folder below tf_syncdist_results when the job ends.",
)
flags.DEFINE_string(
    "workdir", "", "Working directory on the other hosts. Default: the current directory's path."
)
flags.DEFINE_string(
    "python",
    "",
    "Interpreter on the other hosts: a path, or a name on their PATH. Default: the path of the "
    "launcher's interpreter.",
)
flags.DEFINE_string(
    "setup",
    "",
    "Command that the login shell of each other host runs before Python starts, such as "
    "'. /etc/profile && module load cuda'.",
)
flags.DEFINE_list(
    "network_interface",
    [],
    "Network interface over which the hosts train, such as ib0; list several if the hosts name it "
    "differently. Default: the one on which ssh arrives, or else any that all hosts reach.",
)
flags.DEFINE_list(
    "env",
    [],
    "Environment variables to forward to the hosts, such as HF_TOKEN,'WANDB_*'. Those of "
    "TensorFlow, Keras, CUDA and Python are forwarded anyway, except CUDA_VISIBLE_DEVICES and "
    "names that look like secrets.",
)
flags.DEFINE_float(
    "start_timeout_seconds",
    30.0,
    "How long the login to a host may take, including its shell's startup files and --setup.",
    lower_bound=1.0,
)
flags.DEFINE_float(
    "host_timeout_seconds",
    50.0,
    "How long a host keeps its tasks running without contact with the launcher. Raise it if the "
    "launcher's network may drop out, as with a VPN. Also how long a restart retries its login "
    "once no other worker runs.",
    lower_bound=5.0,
)
flags.DEFINE_integer("num_ps", 0, "Number of dedicated aggregators (ps tasks).", lower_bound=0)
flags.DEFINE_string(
    "ps_hosts",
    None,
    "Hosts that run the dedicated aggregators (ps tasks), as a list or a file like that of "
    "--hosts; cpu-1:2 runs two. Default: --num_ps tasks on the workers' hosts.",
)
flags.DEFINE_float(
    "grace_seconds",
    None,
    "How long tasks may take to end after a signal before they get SIGTERM, and then SIGKILL. "
    "Default: 5, but 15 if the job is stopped by SIGTERM or SIGHUP, so that it can save a "
    "checkpoint, and 3600 after the first Ctrl-C.",
    lower_bound=0.0,
)
flags.DEFINE_boolean("stop_on_failure", False, "Whether to stop all tasks when one has failed.")
flags.DEFINE_integer(
    "max_restarts",
    0,
    "Maximum number of restarts per failed task, with a backoff from 0.5 to 30 s. A bug ends "
    "the job instead. TF_SYNCDIST_RESTARTS holds the task's restart count.",
    lower_bound=0,
)
flags.DEFINE_float(
    "restart_window_seconds",
    math.inf,
    "How long a restart counts against --max_restarts, so that the budget of a long job refills. "
    "Default: forever.",
)
flags.DEFINE_integer(
    "status_port",
    None,
    "Port of the status page, served on localhost only; 0 disables it. The launcher prints a link "
    "that opens it for your account; other accounts need the job's TF_SYNCDIST_TOKEN. Default: "
    "TF_SYNCDIST_STATUS_PORT; otherwise a free port with --log_dir or --detach, and else disabled.",
)
flags.DEFINE_integer(
    "gpus_per_worker",
    None,
    "GPUs per worker, from those listed by CUDA_VISIBLE_DEVICES or else nvidia-smi; 0 for none. "
    "Default: one (shared if there are too few), or all for a single worker.",
    lower_bound=0,
)
flags.DEFINE_boolean(
    "filter_tf_startup",
    True,
    "Whether to drop TensorFlow's C++ start-up messages of severity I from the error output.",
)
flags.DEFINE_string(
    "log_dir",
    "",
    "Directory for a timestamped log, through which `tf-syncdist status`, `logs` and `stop` find "
    "the job. Default: none, but tf_syncdist_logs with --detach.",
    # absl has a flag of this name for its own logging, which the launcher does not use.
    allow_override=True,
)
flags.DEFINE_integer(
    "log_max_mb", 100, "Size limit of the log in MB; the older half is deleted.", lower_bound=1
)
flags.DEFINE_boolean(
    "detach", False, "Whether to continue in the background once the preflight checks have passed."
)


def _serve_page(port: int, token: str, key: str, ask: Callable[[str], tuple[str, str, int]]) -> str:
    # Imported lazily, because only the status page needs it.
    from tf_syncdist.status.job_page import serve_for_another_machine

    return serve_for_another_machine(port, token, key, ask)


def _reject_host_flags() -> None:
    if flags.FLAGS.ps_hosts is not None:
        raise arguments.LaunchError(
            f"--ps_hosts needs --hosts or --hostfile. Received: ps_hosts={flags.FLAGS.ps_hosts} "
            "without either. For N workers on this machine, add --hosts=localhost:N."
        )
    for name in ("workdir", "python", "setup", "network_interface"):
        if flags.FLAGS[name].value:
            raise arguments.LaunchError(
                f"--{name} applies only to other hosts. Received: {flags.FLAGS[name].serialize()} "
                "without --hosts or --hostfile. Name the hosts, or remove the flag."
            )


def _launch(command: Sequence[str], observer: JobObserver) -> int:
    if flags.FLAGS.hosts is None and flags.FLAGS.hostfile is None:
        _reject_host_flags()
        return launcher.launch(command, flags.FLAGS, observer)
    return remote_job.launch(command, flags.FLAGS, _serve_page, observer)


def main(argv: Sequence[str]) -> int:
    """Launches the training script in `argv[1:]`; returns the job's exit status."""
    exit_unless_linux("launch")
    try:
        arguments.check_restart_window(flags.FLAGS.restart_window_seconds, flags.FLAGS.max_restarts)
        if flags.FLAGS.log_dir or flags.FLAGS.detach:
            return logged_job.run(functools.partial(_launch, argv[1:]), flags.FLAGS)
        return _launch(argv[1:], JobObserver())
    except KeyboardInterrupt:
        # Interrupted before the job started.
        return 130
    except arguments.LaunchError as error:
        arguments.exit_with(error)


if __name__ == "__main__":
    app.run(main, flags_parser=functools.partial(arguments.parse_flags, usage=__doc__))
