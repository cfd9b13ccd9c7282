"""Computes the `RunFingerprint` of a `fit` call or a custom loop.

It covers the project's code and arguments, the data, the model and optimizer, callbacks that can
change training, the Python values that these name, seeds, initial weights and earlier calls. "After
an edit" in docs/checkpoints.md lists what it misses.
"""

import functools
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.experiment import (
    DATA,
    LAYERS,
    RANDOM_SEED,
    VALIDATION_DATA,
    Data,
    Experiment,
)
from tf_syncdist.checkpoints.fingerprints import (
    array_hashes,
    experiment_parts,
    initial_weights,
    input_data,
    script_sources,
)
from tf_syncdist.checkpoints.fingerprints.python_values import ValueWalk
from tf_syncdist.checkpoints.fit_results import call_identity
from tf_syncdist.checkpoints.run_fingerprint import RULES, RunFingerprint
from tf_syncdist.checkpoints.run_id import RunId
from tf_syncdist.checkpoints.script_backups import script_backups
from tf_syncdist.cluster import entry_point
from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.hashing import stable_hash
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import layer_adapter, variables
from tf_syncdist.tf_internals.datasets import eager_seeds
from tf_syncdist.tf_internals.known_code import project_files

_TRAINING_DATA = ("x", "y", "sample_weight")
_BATCHING = ("batch_size", "shuffle", "steps_per_epoch", "validation_split")

# The variables that have changed during a `fit` of this process. They are state, such as a counter
# or a list of scores, which a restored call may leave at another value than a trained one.
_changed_by_training: set[str] = set()


class CallInputs:
    """The objects that determine the result of one call.

    Args:
        trained: The models, optimizers and other objects that are trained.
        arguments: The arguments of `fit` by name.
        callbacks: The callbacks.
        is_loop: Whether a custom loop trains them, instead of `fit`.
        replicas: The number of replicas.
        sketch: Summarizes the training examples that are in memory, if the caller has done so.
        rates: The variables that hold the learning rates.
    """

    def __init__(
        self,
        trained: Sequence[Any],
        arguments: Mapping[str, Any],
        callbacks: Iterable[Any] = (),
        is_loop: bool = False,
        replicas: int = 1,
        sketch: pb.ExampleSketch | None = None,
        rates: Sequence[tf.Variable] = (),
    ) -> None:
        self._trained, self._arguments = trained, dict(arguments)
        self._callbacks = experiment_parts.that_change_training(list(callbacks))
        self._is_loop, self._replicas, self._sketch, self._rates = is_loop, replicas, sketch, rates
        self._unchecked = {"the values that the body of the loop reads"} if is_loop else set()
        self._values_at_start: dict[str, int] = {}

    def fingerprint(self) -> RunFingerprint:
        """Hashes the call that is starting on this thread."""
        experiment, layers, weights = self._experiment(), self._layers(), self._weights()
        if script_backups.has_calls_without_backup:
            self._unchecked.add("the data or models of earlier `fit` calls without a backup")
        return RunFingerprint(
            rules=RULES,
            sources=script_sources.of_script(call_identity.callers()) | _of_entry_point(),
            experiment=experiment,
            token=stable_hash([experiment.digest, self._arguments.get("epochs")]),
            weights=[*map(initial_weights.sum_and_norm, weights)],
            weight_seeds=initial_weights.seeds(layers),
            loaded=[] if script_backups.has_trained else initial_weights.loaded(layers, weights),
            earlier_calls=sorted(script_backups.calls),
            follows_result=script_backups.has_results,
            follows_training=script_backups.has_trained,
            is_in_loop=call_identity.is_in_loop(project_files.is_installed),
            unchecked=sorted(self._unchecked),
            run=RunId.from_environment(os.environ),
            job_seeds=[*common_seed.history],
            generators=stable_hash(one.get_state() for one in common_seed.generators),
        )

    def record_changed_values(self) -> None:
        """Keeps later fingerprints from comparing the variables that this call has changed."""
        walks = self._describe_code()[-1]
        for given in self._inputs().values():
            # Plain arrays have no variables, and need not be read again.
            walks.append(ValueWalk(is_data=True))
            walks[-1].digest([x for x in keras.tree.flatten(given) if not array_hashes.is_array(x)])
        before, after = self._values_at_start, _values_of(walks)
        _changed_by_training.update(name for name in after if before.get(name) != after[name])

    def _experiment(self) -> Experiment:
        model, tuning, of_code = self._describe_code()
        data, of_data = self._describe_inputs()
        walks = [*of_code, *of_data]
        self._values_at_start = values = _values_of(walks)
        self._unchecked.update(*(walk.unchecked for walk in walks))

        batching = {_argument(name): stable_hash([self._arguments.get(name)]) for name in _BATCHING}
        batching[_argument("class_weight")] = ValueWalk().digest(
            self._arguments.get("class_weight")
        )
        # With other indices, the backup's embeddings would belong to other words.
        given = self._arguments.get("x")
        model["a vocabulary"] = experiment_parts.of_vocabularies(self._layers(), given)
        seeds = {name: values[name] for walk in walks for name in walk.with_seeds & values.keys()}
        for walk in of_data:
            batching |= {name: walk.values[name] for name in sorted(walk.with_numbers)}
        for walk in of_code:
            for name, value in walk.values.items():
                if name not in seeds:
                    part = tuning if name in walk.with_numbers or walk.skips_layers else model
                    part[name] = stable_hash([part.get(name), value])
        return Experiment(
            model=_without_state(model),
            tuning=_without_state(tuning),
            batching=_without_state(batching),
            seeds=_without_state(seeds | _global_seeds()),
            data={name: one._replace(hashes=_without_state(one.hashes)) for name, one in data},
            replicas=self._replicas,
            rates=[*map(float, variables.read(self._rates))],
        )

    def _describe_code(self) -> tuple[dict[str, int], dict[str, int], list[ValueWalk]]:
        """Returns `Experiment.model` and `tuning` without the values, and the walks with those."""
        of_layers, walk = ValueWalk(), ValueWalk(skips_layers=True)
        shapes = [(tuple(weight.shape), weight.trainable) for weight in self._weights()]
        model = {LAYERS: of_layers.digest([self._layers(), shapes])}
        model |= experiment_parts.of_losses(self._models, walk)
        if self._is_loop:
            model["the training step"] = walk.digest([*experiment_parts.training_steps()])
        tuning = experiment_parts.of_optimizers(self._optimizers, walk)
        digest, of_callbacks = experiment_parts.of_callbacks(self._callbacks)
        tuning["the callbacks that change training"] = digest
        return model, tuning, [of_layers, walk, *of_callbacks]

    def _describe_inputs(self) -> tuple[list[tuple[str, Data]], list[ValueWalk]]:
        data, walks = [], []
        for name, given in self._inputs().items():
            split = self._arguments.get("validation_split") or 0.0
            options = (split, self._sketch) if name == DATA else (0.0, None)
            described, walk = input_data.describe(name, given, *options)
            data.append((name, described))
            walks.append(walk)
        return data, walks

    def _inputs(self) -> dict[str, Any]:
        found = {DATA: [*map(self._arguments.get, _TRAINING_DATA)]}
        if self._arguments.get("validation_data") is not None:
            found[VALIDATION_DATA] = self._arguments["validation_data"]
        return found

    @property
    def _models(self) -> list[keras.Model]:
        return [one for one in self._trained if isinstance(one, keras.Model)]

    @property
    def _optimizers(self) -> list[keras.Optimizer]:
        own = [found for one in self._models for found in variables.optimizers_of(one).values()]
        return own + [one for one in self._trained if isinstance(one, keras.Optimizer)]

    def _layers(self) -> list[keras.Layer]:
        roots = [one for one in self._trained if isinstance(one, keras.Layer)]
        layers = (layer for root in roots for layer in layer_adapter.all_layers(root))
        # A `Sequential` gains an input layer when it is built.
        return [layer for layer in layers if not isinstance(layer, keras.layers.InputLayer)]

    def _weights(self) -> list[keras.Variable]:
        return [w for one in self._trained if isinstance(one, keras.Layer) for w in one.weights]


def record_call_without_backup(model: keras.Model, *arguments: object) -> None:
    """Makes later results depend on a call that keeps none, as far as that costs nothing."""
    optimizer = type(getattr(model, "optimizer", None)).__name__
    rates = [*map(float, variables.read(variables.learning_rates(model)))]
    script_backups.calls.add(stable_hash([optimizer, rates, *arguments]))
    script_backups.has_trained = script_backups.has_calls_without_backup = True


def _values_of(walks: Sequence[ValueWalk]) -> dict[str, int]:
    values: dict[str, int] = {}
    for walk in walks:
        values |= {name: stable_hash([values.get(name), one]) for name, one in walk.values.items()}
    return values


def _without_state(hashes: Mapping[str, int]) -> dict[str, int]:
    return {name: value for name, value in hashes.items() if name not in _changed_by_training}


def _argument(name: str) -> str:
    return f"the argument `{name}`"


def _global_seeds() -> dict[str, int]:
    found = {RANDOM_SEED: stable_hash([eager_seeds.global_seed()])}
    # `keras.utils.set_random_seed` seeds all generators, and TensorFlow's seed can be read. After
    # the first call, the other generators also depend on the calls that a resumed script skips.
    if eager_seeds.global_seed() is not None or script_backups.calls or script_backups.has_trained:
        return found
    states = common_seed.states_seeded_by_script()
    return found | {f"the seed of `{name}`": stable_hash(state) for name, state in states.items()}


@functools.cache
def _of_entry_point() -> dict[str, int]:
    """Hashes the call of `tf_syncdist.run`, whose function has no script on the worker."""
    if entry_point.call is None:
        return {}
    walk = ValueWalk()
    digest = walk.digest(entry_point.call)
    return {"the function or its arguments": digest, **walk.values}
