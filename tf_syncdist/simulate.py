"""How many steps per second would a job do if it did not wait for its slowest workers?

    python -m tf_syncdist.simulate --workers=100 --law=chen2016 --cutoff=backup:4 --sweep
    python -m tf_syncdist.simulate --trace=trace.npz --plot=cutoffs.png
    python -m tf_syncdist.simulate --strategies --exchange_seconds=0.02
    python -m tf_syncdist.simulate --model=model.keras --compute_seconds=0.3 --plot=speedup.png

It simulates steps without a cluster. How long workers take is drawn from a law, such as that of
a published cluster, or comes from a trace that a job with `record_trace` has written. A cutoff says
when a step stops waiting; backup:4 does not wait for the 4 slowest. For each cutoff, the output has
the speed, also as a part of the best possible one (oracle), and how often workers were too late.

With --strategies, it compares strategies that wait for all workers with those that never wait, and
with --model, the order in which gradients travel over links of any bandwidth.
"""

import sys

from absl import app, flags

from tf_syncdist.simulation import console, laws, other_choices

flags.DEFINE_integer("workers", None, "How many workers; 100 if there is no trace.", lower_bound=1)
flags.DEFINE_integer(
    "rounds", None, "How many rounds. Default: 1,000, or all of the trace.", lower_bound=1
)
flags.DEFINE_string(
    "law",
    None,
    f"How long workers take: {', '.join(laws.NAMES)}, or trace. A value may follow, such as "
    "lognormal:0.3 or regime_switching:2.5. Default: trace if there is one, else chen2016.",
)
flags.DEFINE_integer(
    "nodes", None, "On how many nodes workers are, for regime_switching.", lower_bound=1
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
    "Whether late workers compute on to the end, as real ones do, instead of beginning the next "
    "round with the others.",
)
flags.DEFINE_integer("first_round", 0, "From which round on is measured.", lower_bound=0)
flags.DEFINE_integer("seed", 0, "Seed of the step times.", lower_bound=0)
flags.DEFINE_boolean(
    "strategies",
    False,
    "Whether to compare strategies instead, for 4 workers, 8, ... to --workers.",
)
flags.DEFINE_float(
    "exchange_seconds", 0.0, "For --strategies: how long a model takes over a link.", lower_bound=0
)
flags.DEFINE_string(
    "model", None, "A Keras model: what PriorityPropagation gives it over bandwidth, instead."
)
flags.DEFINE_float(
    "compute_seconds", 0.3, "For --model: how long a worker computes for a step.", lower_bound=1e-6
)
flags.DEFINE_string("plot", None, "File for a figure; needs `pip install matplotlib`.")
flags.DEFINE_string("json_out", None, "File for everything, drops per worker included.")


def main(argv: list[str]) -> None:
    """Simulates what the flags describe."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected flags only. Received: {argv[1:]}.")
    try:
        arguments = flags.FLAGS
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
