"""Trains a model of the workers' step times, for `LearnedCutoff`. Takes a minute.

You need it only to use a trained model from the first step of a job. Without one,
`LearnedCutoff()` trains its own while the job runs.

Example:

    python -m tf_syncdist.train_cutoff --trace=trace.npz --output=model.npz

A job writes the trace if its strategy is given `record_trace="trace.npz"`. The next jobs with as
many workers then use `cutoff=LearnedCutoff.load("model.npz")`.
"""

import functools
import sys
from pathlib import Path

from absl import app, flags

from tf_syncdist.cutoff import traces
from tf_syncdist.cutoff.policies import training
from tf_syncdist.cutoff.predictors import models
from tf_syncdist.cutoff.predictors.models import Evaluation

_TRACE = flags.DEFINE_string("trace", None, "File with the trace to learn from.", required=True)
_OUTPUT = flags.DEFINE_string("output", None, "File that the model is written to.", required=True)
_SEED = flags.DEFINE_integer("seed", 0, "Seed of the training.", lower_bound=0)
_STEPS = flags.DEFINE_integer(
    "steps",
    training.STEPS,
    "Number of training steps. Raise it if the held-out ELBO still rises at the end.",
    lower_bound=1,
)


def main(argv: list[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Expected flags only. Received: {argv[1:]}.")
    output = Path(_OUTPUT.value)
    if not output.absolute().parent.is_dir():
        sys.exit(f"Expected --output in a directory that exists. Received: --output={output}.")
    try:
        trace = traces.load(_TRACE.value)
        print(f"{trace.num_rounds} rounds of {trace.num_workers} workers", flush=True)
        for note in training.gaps(trace):
            print(f"note: {note}", flush=True)
        say = functools.partial(print, flush=True)
        model = training.train(trace, _SEED.value, _STEPS.value, say)
        models.save(output, model)
    except (ValueError, OSError) as e:
        sys.exit(f"tf_syncdist.train_cutoff: {e}")
    print(comparison(model.evaluation))
    print(f"The model is in {output}: use cutoff=LearnedCutoff.load({str(output)!r}).")


def comparison(evaluation: Evaluation) -> str:
    rows = [
        ("full sync", evaluation.full_sync),
        (f"best fixed cutoff, {evaluation.best_count} (in hindsight)", evaluation.best_static),
        ("learned cutoff", evaluation.learned),
        ("oracle, which sees the times", evaluation.oracle),
    ]
    lines = [f"{'on held-out rounds':36} contributions/s   of the oracle"]
    for name, throughput in rows:
        lines.append(f"  {name:34} {throughput:15.4g} {throughput / evaluation.oracle:14.1%}")
    if evaluation.learned <= evaluation.best_static:
        lines.append(
            "The model does not beat the best fixed cutoff on this trace. That is expected if all "
            "workers have the same step time distribution; otherwise, record more rounds."
        )
    return "\n".join(lines)


if __name__ == "__main__":
    app.run(main)
