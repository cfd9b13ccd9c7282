"""How many steps per second would a job do if it did not wait for its slowest workers?

    python -m tf_syncdist.simulate --workers=100 --law=chen2016 --cutoff=backup:4 --sweep
    python -m tf_syncdist.simulate --trace=trace.npz --plot=cutoffs.png
    python -m tf_syncdist.simulate --strategies --exchange_seconds=0.02
    python -m tf_syncdist.simulate --model=model.keras --compute_seconds=0.3 --plot=speedup.png

No cluster is needed. Step times are sampled from a distribution (--law), or read from a trace that
a job wrote with `record_trace`. A cutoff (straggler policy) decides when a step stops waiting;
backup:4 does not wait for the 4 slowest workers. For each cutoff, the output shows the throughput,
its ratio to the best possible cutoff (oracle), and how often workers were late.

A policy can beat the oracle, which considers one step at a time, and also the ideal, whose steps
all take the mean time. Network time, update time and failures are ignored, and a host that pauses
is never excluded from aggregation; add --dedicated_aggregators for that case.

Record a trace without a cutoff. Otherwise the times of late workers must be sampled, which
underestimates a worker that is always late. A trace has the last 100,000 steps at most. It omits
the time between steps, as in callbacks and validation, so a real job may gain less.

--strategies compares synchronous and asynchronous strategies instead. --model compares FIFO and
priority-based gradient communication over a range of bandwidths.
"""

import sys

from absl import app, flags

from tf_syncdist.simulation import console, laws, other_choices

flags.DEFINE_integer("workers", None, "Number of workers; 100 without a trace.", lower_bound=1)
flags.DEFINE_integer(
    "rounds", None, "Number of steps. Default: 1,000, or the whole trace.", lower_bound=1
)
flags.DEFINE_string(
    "law",
    None,
    f"Distribution of step times: {', '.join(laws.NAMES)}, or trace. A value may follow, such as "
    "lognormal:0.3 or regime_switching:2.5. Default: trace if there is one, else chen2016. "
    "benchmarks/cutoffs/README.md defines them.",
)
flags.DEFINE_integer(
    "nodes", None, "Number of nodes, for --law=regime_switching. Default: 4.", lower_bound=1
)
flags.DEFINE_string("trace", None, "A file with recorded step times.")
flags.DEFINE_list(
    "cutoff",
    None,
    f"One or more of {console.FORMS}; with a trace of microbatches also {console.PARTIAL_FORMS}. "
    "Default: backup:4; with a trace full, backup:1, backup:2, learned; with one of microbatches "
    "full, backup:1, elfving, order_statistics, partial.",
)
flags.DEFINE_boolean("sweep", False, "Whether to try backup:b for every b.")
flags.DEFINE_boolean(
    "late_workers_stay_busy",
    False,
    "Whether late workers finish their step, as real workers do, instead of starting the next "
    "round with the others.",
)
flags.DEFINE_string(
    "pauses",
    None,
    "SECONDS:GAP suspends each host, with its worker and its aggregator, for SECONDS at random "
    "times. Between two pauses, a host runs for GAP seconds on average.",
)
flags.DEFINE_integer(
    "pausing_hosts", None, "For --pauses: how many hosts pause. Default: all.", lower_bound=1
)
flags.DEFINE_boolean(
    "dedicated_aggregators",
    False,
    "For --pauses: whether the aggregators run on hosts that never pause, as with --ps_hosts.",
)
flags.DEFINE_boolean("paper_rule", False, "Whether adaptive cutoffs use min_gain=None.")
flags.DEFINE_integer("first_round", 0, "First round to include in the results.", lower_bound=0)
flags.DEFINE_integer("seed", 0, "Seed of the step times.", lower_bound=0)
flags.DEFINE_boolean(
    "strategies",
    False,
    "Whether to compare strategies instead, for 4 workers, 8, ... to --workers.",
)
flags.DEFINE_float(
    "exchange_seconds", 0.0, "For --strategies: transfer time of the model.", lower_bound=0
)
flags.DEFINE_string(
    "model", None, "Keras model file. Predicts its speed-up with PriorityPropagation by bandwidth."
)
flags.DEFINE_float("compute_seconds", 0.3, "For --model: compute time per step.", lower_bound=1e-6)
flags.DEFINE_string("plot", None, "File for a figure; needs `pip install matplotlib`.")
flags.DEFINE_string("json_out", None, "File for all results, with drops per worker.")


def _check_pause_flags(arguments: flags.FlagValues) -> None:
    for name in ("pausing_hosts", "dedicated_aggregators"):
        if arguments[name].value and arguments.pauses is None:
            raise ValueError(
                f"--{name} needs --pauses. Received: {name}={arguments[name].value} without it. "
                "Add, for example, --pauses=2:100."
            )
    if arguments.pauses is not None and (arguments.model or arguments.strategies):
        raise ValueError(
            "--pauses cannot be combined with --model or --strategies. Received: "
            f"pauses={arguments.pauses}. Remove one of the flags."
        )


def main(argv: list[str]) -> None:
    """Simulates what the flags describe."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected flags only. Received: {argv[1:]}.")
    try:
        arguments = flags.FLAGS
        _check_pause_flags(arguments)
        if arguments.model:
            other_choices.priorities(arguments)
        elif arguments.strategies:
            other_choices.strategies(arguments)
        else:
            console.run(arguments)
    except (ValueError, OSError) as e:
        sys.exit(f"tf_syncdist.simulate: {e}")


if __name__ == "__main__":
    app.run(main)
