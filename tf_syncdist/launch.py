"""Runs a training script as several workers, on this machine or on several.

usage: python -m tf_syncdist.launch --num_workers=N [options] SCRIPT [arguments]
       python -m tf_syncdist.launch --hosts=A,B:2 [options] SCRIPT [arguments]

  --num_workers=N      how many processes run the script; 2:6 for an elastic job
  --hosts=A,B:2        run one worker on machine A and two on B, over ssh
  --copy               bring the script's folder to these machines
  --env=A,B            pass these environment variables on to them, too
  --status_port=8080   show the job on a page in the browser
  --max_restarts=K     start each task that fails again, up to K times
  --stop_on_failure    end all tasks as soon as one has failed for good
  --gpus_per_worker=K  give each worker K of the machine's GPUs; one by default
  --num_ps=N           run N aggregation services in processes of their own
  --helpfull           list all options

Options before the script are the launcher's, all after it are the script's.
`-m MODULE` may stand in place of the script.

Each worker finds its place in the cluster in the environment variable
TF_CONFIG, and each line of its output is shown with its name.

example: python -m tf_syncdist.launch --num_workers=3 train.py --epochs=5
"""

import functools
from collections.abc import Callable, Sequence

from absl import app, flags

from tf_syncdist.cluster.launcher import arguments, launcher
from tf_syncdist.cluster.machines import on_hosts

flags.DEFINE_string(
    "num_workers",
    "0",
    "How many processes run the script. 2:6 starts 2 of at most 6, for a strategy with "
    "elastic=True; then SIGTTIN to the launcher starts one more, and SIGTTOU ends one.",
)
flags.DEFINE_string(
    "hosts",
    None,
    "Machines that run the workers, as ssh knows them, such as 10.0.0.1,me@gpu-2:4 for one worker "
    "on the first and four on the second; or a file with one of them on each line. Default: this "
    "machine.",
)
flags.DEFINE_boolean(
    "copy",
    False,
    "Whether to bring the script's folder to the same place on all machines of --hosts. Only what "
    "differs there is sent, and nothing is deleted.",
)
flags.DEFINE_list(
    "env",
    [],
    "Environment variables that go to all machines of --hosts, such as HF_TOKEN,'WANDB_*'. Those "
    "of TensorFlow, Keras, CUDA and Python go there anyway, unless they look like secrets.",
)
flags.DEFINE_integer("num_ps", 0, "How many aggregation services are started.", lower_bound=0)
flags.DEFINE_float(
    "grace_seconds",
    5.0,
    "How long tasks may take to end after a signal before they get SIGTERM, and then SIGKILL. "
    "Raise it if workers need longer to save a checkpoint.",
    lower_bound=0.0,
)
flags.DEFINE_boolean("stop_on_failure", False, "Whether to stop all tasks when one has failed.")
flags.DEFINE_integer(
    "max_restarts",
    0,
    "How often each task that fails is started again, after a pause that grows from 0.5 to 30 s. "
    "The task finds the number of its restarts in TF_SYNCDIST_RESTARTS.",
    lower_bound=0,
)
flags.DEFINE_integer(
    "status_port",
    None,
    "Port of a page that shows the job, on this machine only; 0 for none. Default: "
    "TF_SYNCDIST_STATUS_PORT, otherwise none.",
)
flags.DEFINE_integer(
    "gpus_per_worker",
    None,
    "How many of the GPUs that CUDA_VISIBLE_DEVICES or else nvidia-smi names each worker gets; 0 "
    "for none. Default: one, or all for a single worker. If there are too few, workers share them.",
    lower_bound=0,
)
flags.DEFINE_boolean(
    "filter_tf_startup",
    True,
    "Whether to drop TensorFlow's C++ start-up messages of severity I from the error output.",
)


def _serve_page(port: int, ask: Callable[[str], tuple[str, str, int]]) -> str:
    # Whoever wants no page does not pay for it.
    from tf_syncdist.status.job_page import serve_for_another_machine

    return serve_for_another_machine(port, ask)


def main(argv: Sequence[str]) -> int:
    """Runs the command behind the program's name as the flags say; returns the exit status."""
    try:
        if flags.FLAGS.hosts is None:
            return launcher.launch(argv[1:], flags.FLAGS)
        return on_hosts.launch(argv[1:], flags.FLAGS, _serve_page)
    except KeyboardInterrupt:
        # Before there was a job.
        return 130
    except arguments.LaunchError as error:
        arguments.exit_with(error)


if __name__ == "__main__":
    app.run(main, flags_parser=functools.partial(arguments.parse_flags, usage=__doc__))
