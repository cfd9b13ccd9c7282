"""Measures the step time of the same Keras models in each system that can distribute `fit`.

    python -m benchmarks.peers --json_out=peers.json
    python -m benchmarks.fill --rows=peers.json --peers_plot=peers.png docs/performance.md

Systems, with two workers and one core per worker:

* ours: SyncReplicasStrategy;
* baseline: independent processes, each with half of the batch and our update kernels;
* lockstep: the same processes, which wait for each other after every step. This is the limit for
  synchronous training, because the slower core sets the pace of each step;
* torch, jax: keras.distribution.DataParallel over Gloo on that backend;
* mwms: MultiWorkerMirroredStrategy with legacy Keras;
* plain: Keras on TensorFlow in one process, with the whole batch.

Variants follow the name, as in --systems=ours+single,ours+single+checkout,plain+xla:

* single: one worker;
* backup: an additional backup worker;
* checkout: imports tf_syncdist from --checkout, to measure a change;
* xla: jit_compile=True;
* onednn, no_onednn: TF_ENABLE_ONEDNN_OPTS=1 or 0.

The systems take turns of one short epoch. A turn's result is the mean step time of the slowest
worker, without the first step; a row has the median over the turns. `cnn_predict` times whole calls
of `predict`, per batch. A system that is not installed, fails or hangs is skipped with a note, and
is restarted for the next model.
"""

from __future__ import annotations

from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import quick
from benchmarks.peers import comparison, systems, workloads

_SYSTEMS = flags.DEFINE_list("systems", list(systems.LABELS), "Systems and their variants.")
_MODELS = flags.DEFINE_list("models", list(workloads.MODELS), "Models.")
flags.adopt_module_key_flags(comparison)


def main(argv: Sequence[str]) -> None:
    """Runs the benchmark."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(systems=["ours", "baseline+single"], models=["tabular"], turns=1, steps=2)
    if not set(_MODELS.value) <= set(workloads.MODELS):
        raise app.UsageError(
            f"--models must list some of {list(workloads.MODELS)}. "
            f"Received: models={_MODELS.value}."
        )
    comparison.run("peers", _SYSTEMS.value, [workloads.MODELS[name] for name in _MODELS.value])


if __name__ == "__main__":
    app.run(main)
