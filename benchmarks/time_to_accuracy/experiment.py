"""Runs the jobs of one task, evaluates their snapshots afterwards, and records the results."""

from __future__ import annotations

import dataclasses
import statistics
import sys
import time

import keras
import numpy as np
import tensorflow as tf

from benchmarks.time_to_accuracy import jobs, keras_models, tasks, worker
from benchmarks.time_to_accuracy.pacing import Pace
from benchmarks.time_to_accuracy.results import Results, Row, select
from benchmarks.time_to_accuracy.systems import System

_EVALUATION_BATCH_SIZE = 200


class Experiment:
    """One task, either on two hosts or, with a `pace`, on paced workers that share this host."""

    def __init__(
        self, task: tasks.Task, data: tasks.Data, results: Results, pace: Pace | None = None
    ) -> None:
        self.task, self.results = task, results
        self._data, self._pace = data, pace
        self._workers = pace.workers if pace else 2
        self._model = keras_models.build(task)
        self._predict = tf.function(self._model, autograph=False)
        self.num_weights: int = self._model.count_params()

    def run(
        self,
        part: str,
        system: System,
        *,
        steps: int,
        rate: float,
        seed: int = 0,
        gbps: float | None = None,
        padding_seconds: float = 0.0,
        with_curve: bool = False,
    ) -> Row:
        """Returns the row of a job, which is run unless the results have it with these settings.

        Args:
            part: The part under which the row is recorded.
            system: The way to train.
            steps: Number of steps.
            rate: Peak learning rate.
            seed: Seed of the initial weights, the data order and the pace.
            gbps: See `jobs.run`.
            padding_seconds: A sleep before each step.
            with_curve: Whether to evaluate all snapshots on the test set.
        """
        key: Row = {"part": part, "task": self.task.name, "system": system.name, "seed": seed}
        key |= {"framework": system.framework, "width": self.task.width}
        if part == "tuning":
            key["rate"] = rate
        settings = dataclasses.asdict(self.task) | {
            "total_steps": steps,
            "rate": rate,
            "gbps": gbps,
            "padding_seconds": padding_seconds,
            "workers": self._workers,
            "pace": self._pace and self._pace.description,
        }
        del settings["name"], settings["learning_rate"]
        if system.name not in ("low_rank", "ddp_powersgd"):
            del settings["rank"]
        if not select(self.results.rows, **(key | settings)):
            start = time.monotonic()
            work = self._assignments(system, steps, rate, seed, padding_seconds)
            row = self._summarize(jobs.run(work, gbps), with_curve)
            row["job_seconds"] = time.monotonic() - start
            self.results.put(key, settings | row)
            print(
                f"{part}, {self.task.name}, {system.label}, seed {seed}, rate {rate:g}: "
                f"{1000 * row['step_seconds']:.1f} ms per step, "
                f"validation {row['validation']:.3f}, trained for {row['training_seconds']:.1f} "
                f"of {row['job_seconds']:.1f} s",
                file=sys.stderr,
            )
        return select(self.results.rows, **key)[0]

    def _assignments(
        self, system: System, steps: int, rate: float, seed: int, padding_seconds: float
    ) -> list[worker.Assignment]:
        task = self.task
        keras.utils.set_random_seed(seed)
        weights = keras_models.build(task).get_weights()
        rates = worker.schedule(rate, task.steps, steps)
        workers = 1 if system.name == "one_worker" else self._workers
        shards = tasks.batches(
            self._data.train, steps, task.batch_size * self._workers, workers, seed
        )
        paces = list(self._pace.seconds(steps, seed).T) if self._pace else [None] * workers
        return [
            worker.Assignment(task, system, rates, weights, shard, pace, padding_seconds)
            for shard, pace in zip(shards, paces, strict=True)
        ]

    def _summarize(self, measurements: list[worker.Measurement], with_curve: bool) -> Row:
        snapshots = measurements[0].snapshots
        final = next((s for s in snapshots if s.step >= self.task.steps), snapshots[-1])
        overruns = [overrun for m in measurements for overrun in m.overruns]
        step_seconds = [seconds for m in measurements for seconds in m.step_seconds]
        row: Row = {
            "num_weights": self.num_weights,
            "step_seconds": statistics.median(step_seconds),
            "mean_step_seconds": statistics.fmean(step_seconds),
            "training_seconds": snapshots[-1].seconds,
            "overrun_fraction": statistics.fmean(overruns or [0]),
            "validation": self._score(final, self._data.validation),
        }
        if with_curve:
            scores = {s.step: self._score(s, self._data.test) for s in snapshots}
            row["curve"] = [[s.step, s.seconds, scores[s.step]] for s in snapshots]
            row["final"] = scores[final.step]
        return row

    def _score(self, snapshot: worker.Snapshot, examples: tasks.Examples) -> float:
        """Returns the CNN's accuracy in percent, or the language model's loss in nats per byte."""
        self._model.set_weights(snapshot.weights)
        size = _EVALUATION_BATCH_SIZE
        logits = np.concatenate(
            [self._predict(examples.x[i : i + size]) for i in range(0, len(examples.x), size)]
        )
        if self.task.name == "cnn":
            return 100 * float(np.mean(logits.argmax(axis=-1) == examples.y))
        return float(keras_models.loss(examples.y, logits))
