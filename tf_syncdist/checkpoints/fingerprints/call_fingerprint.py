"""Computes the `RunFingerprint` of a `fit` call or a custom loop.

It covers the project's code and arguments, the data, the model and optimizer, callbacks that can
change training, the Python values that these name, seeds, initial weights and earlier calls. "After
an edit" in docs/checkpoints.md lists what it misses.
"""

import contextlib
import functools
import linecache
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.experiment import LAYERS, OPTIMIZER, RANDOM_SEED, Examples, Experiment
from tf_syncdist.checkpoints.fingerprints import (
    array_hashes,
    experiment_parts,
    initial_weights,
    keras_configs,
    older_rules,
    pipeline_graphs,
    restart_hazards,
    script_sources,
)
from tf_syncdist.checkpoints.fingerprints.python_values import ValueWalk
from tf_syncdist.checkpoints.fit_results import call_identity
from tf_syncdist.checkpoints.run_fingerprint import (
    DATA,
    DATASET_SEED,
    RULES,
    SEED_OF,
    UNKNOWN_FINGERPRINT,
    VALIDATION_DATA,
    RunFingerprint,
)
from tf_syncdist.checkpoints.run_id import RunId
from tf_syncdist.checkpoints.script_backups import script_backups
from tf_syncdist.cluster import entry_point
from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.hashing import stable_hash
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import layer_adapter, variables
from tf_syncdist.tf_internals.datasets import eager_seeds
from tf_syncdist.tf_internals.known_code import project_files

_DATA_ARGUMENTS = {"x": DATA, "y": DATA, "sample_weight": DATA, "validation_data": VALIDATION_DATA}
_BATCHING = ("batch_size", "shuffle", "steps_per_epoch", "validation_split")
_ONLY_REPORTING = (
    keras.callbacks.CSVLogger,
    keras.callbacks.History,
    keras.callbacks.ProgbarLogger,
    keras.callbacks.RemoteMonitor,
    keras.callbacks.TensorBoard,
)
# A traced step reads no Python values, so a callback changes training only through these, or
# through the Python code of the input.
_CHANGES_TRAINING = {
    *("assign", "assign_add", "assign_sub", "set_value", "set_weights", "load_weights"),
    *("learning_rate", "lr", "stop_training", "apply", "apply_gradients", "train_on_batch", "fit"),
}

# The variables that have changed during a `fit` of this process. They are state, such as a counter
# or a list of scores, which a restored call may leave at another value than a trained one.
_changed_by_training: set[str] = set()


class _Description(NamedTuple):
    """The fields of a `RunFingerprint` that the walks find, and the warnings that they lead to."""

    inputs: dict[str, int]
    values: dict[str, int]
    locations: set[str]
    varying: set[str]
    has_random_split: bool


class CallInputs:
    """The objects that determine the result of one call.

    Args:
        trained: The models, optimizers and other objects that are trained.
        arguments: The arguments of `fit` by name, without `callbacks`.
        callbacks: The callbacks.
        is_loop: Whether a custom loop trains them, instead of `fit`.
        replicas: The number of replicas.
        sketch: Summarizes the training examples that are in memory.
    """

    def __init__(
        self,
        trained: Sequence[Any],
        arguments: Mapping[str, Any],
        callbacks: Iterable[Any] = (),
        is_loop: bool = False,
        replicas: int = 1,
        sketch: pb.ExampleSketch | None = None,
    ) -> None:
        self._trained, self._callbacks = trained, list(callbacks)
        self._arguments = {k: v for k, v in arguments.items() if k not in ("callbacks", "verbose")}
        self._at_start = _Description({}, {}, set(), set(), False)
        self._hashes = UNKNOWN_FINGERPRINT
        self._is_loop, self._replicas, self._sketch = is_loop, replicas, sketch
        self._unchecked = {"the values that the body of the loop reads"} if is_loop else set()

    def fingerprint(self) -> RunFingerprint:
        """Hashes the call that is starting on this thread."""
        data, model = ValueWalk(is_data=True), ValueWalk()
        self._at_start = self._describe(self._arguments, data, model)
        found = self._hashes = self._fingerprint(self._at_start, ValueWalk)
        return found._replace(
            rules=RULES,
            run=RunId.from_environment(os.environ),
            data_outline=self._data_outline(),
            locations=sorted(self._at_start.locations),
            experiment=self._experiment(found, data, model),
        )

    def _experiment(self, call: RunFingerprint, data: ValueWalk, model: ValueWalk) -> Experiment:
        """Selects what determines the steps; `data` and `model` have described the call."""
        given, steps = self._arguments.get("x"), ValueWalk(skips_layers=True)
        changing = experiment_parts.that_change_training(self._callbacks)
        settings = experiment_parts.settings_of(self._models, self._optimizers, changing, model)
        settings |= {name: call.inputs[name] for name in (LAYERS, RANDOM_SEED)}
        # With other indices, the backup's embeddings would belong to other words.
        settings["a vocabulary"] = experiment_parts.of_vocabularies(self._layers(), given)
        if self._is_loop:
            settings["the training step"] = steps.digest([*experiment_parts.training_steps()])

        batching = {_argument(name): stable_hash([self._arguments.get(name)]) for name in _BATCHING}
        # A custom step often divides its loss by the global batch size.
        for walk in (data, steps):
            batching |= {k: v for k, v in walk.values.items() if k in walk.with_numbers}

        inputs = [DATA, _argument("class_weight"), *([VALIDATION_DATA] if changing else [])]
        of_data = {name: call.inputs.get(name, 0) for name in inputs}
        of_data |= {k: v for k, v in data.values.items() if k not in batching}
        of_data |= {k: v for k, v in call.values.items() if k.startswith(SEED_OF)}
        folders = [
            *experiment_parts.varying_folders(given),
            *map(of_data.get, sorted(data.varying)),
        ]
        sketch = self._sketch or pb.ExampleSketch()
        return Experiment(
            settings=_without_state(settings),
            batching=_without_state(batching),
            data=_without_state(of_data),
            replicas=self._replicas,
            examples=Examples(sketch.count, sketch.sum, sketch.sequence, [*sketch.smallest]),
            pipeline=experiment_parts.of_pipeline(given),
            folders=stable_hash(folders),
            is_random=call.follows_training or bool(self.random_inputs()),
        )

    def rehash(self, stored: Mapping[int, RunFingerprint]) -> dict[int, RunFingerprint]:
        """Converts stored fingerprints to the current hashing rules; call `fingerprint` first."""

        def hash_call(walk_type: type[ValueWalk]) -> RunFingerprint:
            found = self._describe(self._arguments, walk_type(is_data=True), walk_type())
            return self._fingerprint(found, walk_type)

        return older_rules.convert(stored, self._hashes, hash_call)

    def random_inputs(self) -> list[str]:
        """Describes what the next start may draw differently; call `fingerprint` first."""
        files = [*call_identity.callers(), *project_files.imported()]
        paths = sorted({path for name, path in files if project_files.is_of_project(name)})
        sources = {os.path.relpath(path): "".join(linecache.getlines(path)) for path in paths}
        is_seeded = eager_seeds.global_seed() is not None
        found = restart_hazards.unseeded_draws(sources, is_seeded)
        if self._at_start.has_random_split and not is_seeded:
            found.append("`take`, `skip` or `shard` splits a dataset that Keras has shuffled")
        return found

    def varying_inputs(self) -> list[str]:
        """Describes what else will probably differ in the next start; call `fingerprint` first."""
        varying = sorted(self._at_start.varying - _changed_by_training)
        if script_sources.has_command_line() and restart_hazards.varying_text().search(
            " ".join(sys.argv[1:])
        ):
            varying.append("the command line")
        edited = [f"{path} was edited after it was loaded" for path in script_sources.edited_files]
        return sorted(edited) + [f"{name} contains a date or an ID" for name in varying]

    def _data_outline(self) -> int:
        names = ("x", "y", "sample_weight", "batch_size", "steps_per_epoch", "validation_split")
        # As in `ValueWalk`, no object of the script may keep it from training.
        with contextlib.suppress(Exception):
            outlines = [
                pipeline_graphs.outline(leaf)
                if isinstance(leaf, tf.data.Dataset)
                else call_identity.describe_input(leaf)
                for leaf in keras.tree.flatten([*map(self._arguments.get, names)])
            ]
            return stable_hash(
                [outlines, self._arguments.get("class_weight"), call_identity.loop_paths()]
            )
        return 0

    def _fingerprint(
        self, found: _Description, walk_type: Callable[[], ValueWalk]
    ) -> RunFingerprint:
        inputs = found.inputs | {RANDOM_SEED: stable_hash([eager_seeds.global_seed()])}
        values = _without_state(found.values)
        if not (script_backups.calls or script_backups.has_trained):
            # Later, these generators also depend on the calls that a resumed script skips.
            values |= _other_seeds()
        if script_backups.has_calls_without_backup:
            self._unchecked.add("the data or models of earlier `fit` calls without a backup")
        layers, weights = self._layers(), self._weights()
        return RunFingerprint(
            script_sources.of_script(call_identity.callers()) | _of_entry_point(walk_type),
            inputs,
            values,
            weights=[*map(initial_weights.sum_and_norm, weights)],
            weight_seeds=initial_weights.seeds(layers),
            loaded=[] if script_backups.has_trained else initial_weights.loaded(layers, weights),
            earlier_calls=sorted(script_backups.calls),
            follows_result=script_backups.has_results,
            follows_training=script_backups.has_trained,
            is_in_loop=call_identity.is_in_loop(project_files.is_installed),
            unchecked=sorted(self._unchecked),
        )

    def record_changed_values(self) -> None:
        """Keeps later fingerprints from comparing the variables that this call has changed."""
        # Plain arrays have no variables, and need not be read again.
        has_code = {
            name: [leaf for leaf in keras.tree.flatten(value) if not array_hashes.is_array(leaf)]
            for name, value in self._arguments.items()
            if name in _DATA_ARGUMENTS
        }
        before = self._at_start.values
        after = self._describe(has_code, ValueWalk(is_data=True), ValueWalk()).values
        changed = {name for name, value in after.items() if before.get(name) != value}
        _changed_by_training.update(changed)

    def _describe(
        self, arguments: Mapping[str, Any], data: ValueWalk, model: ValueWalk
    ) -> _Description:
        walk_type = type(data)
        inputs: dict[str, int] = {}
        for name in sorted(arguments.keys() - walk_type.skipped_arguments):
            phrase = _DATA_ARGUMENTS.get(name, _argument(name))
            if arguments[name] is not None:
                data.is_trained_on = phrase != VALIDATION_DATA
                inputs[phrase] = stable_hash([inputs.get(phrase), data.digest(arguments[name])])
        layers = self._layers()
        shapes = [(tuple(weight.shape), weight.trainable) for weight in self._weights()]
        models = self._models
        optimizers = [found for one in models for found in variables.optimizers_of(one).values()]
        others = [one for one in self._trained if not isinstance(one, keras.Layer)]
        inputs[OPTIMIZER] = model.digest(optimizers + others)
        inputs["the arguments of `compile`"] = model.digest(
            [*map(keras_configs.compile_arguments, models)]
        )
        inputs[LAYERS] = model.digest([layers, shapes])
        walks, inputs["the callbacks"] = self._describe_callbacks(walk_type)
        values: dict[str, int] = {}
        walks = [data, model, *walks]
        for walk in walks:
            self._unchecked.update(f"objects of type `{name}`" for name in walk.unreadable)
            values |= {k: stable_hash([values.get(k), v]) for k, v in walk.values.items()}
        for index, shuffles in enumerate(data.shuffles):
            if shuffles.chosen_seeds is None:
                self._unchecked.add("any `seed` that the script passes to Keras' dataset function")
            elif shuffles.chosen_seeds:
                values[f"{DATASET_SEED} {index + 1}"] = stable_hash(shuffles.chosen_seeds)
        varying = {name for walk in walks for name in walk.varying if name in values}
        locations = varying.union(*(walk.with_paths for walk in walks))
        varying.update(["the path of the input files"] if data.has_varying_files else [])
        has_random_split = any(shuffles.has_random_split for shuffles in data.shuffles)
        return _Description(inputs, values, locations, varying, has_random_split)

    def _describe_callbacks(self, walk_type: type[ValueWalk]) -> tuple[list[ValueWalk], int]:
        """Leaves out callbacks that only report, whose settings often differ between runs."""
        walks, digests = [], []
        for callback in self._callbacks:
            module = type(callback).__module__
            is_stock = not project_files.is_of_project(module)
            if is_stock and (isinstance(callback, _ONLY_REPORTING) or "tf_syncdist" in module):
                continue
            walk = walk_type(skips_layers=True)
            digest = walk.digest(callback)
            is_of_keras = any(map(_is_training_callback, type(callback).__mro__))
            if is_of_keras or walk.has_data_source or walk.names & _CHANGES_TRAINING:
                walks.append(walk)
                digests.append(digest)
        return walks, stable_hash(digests)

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


def _without_state(hashes: Mapping[str, int]) -> dict[str, int]:
    return {name: value for name, value in hashes.items() if name not in _changed_by_training}


def _argument(name: str) -> str:
    return f"the argument `{name}`"


def _is_training_callback(kind: type) -> bool:
    """Returns whether a class is one of Keras' callbacks that decide something, or a library's."""
    is_generic = kind in (*keras.callbacks.Callback.__mro__, keras.callbacks.LambdaCallback)
    is_stock = not project_files.is_of_project(kind.__module__)
    return is_stock and not is_generic and kind not in _ONLY_REPORTING


def _other_seeds() -> dict[str, int]:
    # `keras.utils.set_random_seed` seeds all generators, and TensorFlow's seed can be read.
    if eager_seeds.global_seed() is not None:
        return {}
    states = common_seed.states_seeded_by_script()
    return {f"{SEED_OF} `{module}`": stable_hash(state) for module, state in states.items()}


@functools.cache
def _of_entry_point(walk_type: Callable[[], ValueWalk]) -> dict[str, int]:
    """Hashes the call of `tf_syncdist.run`, whose function has no script on the worker."""
    if entry_point.call is None:
        return {}
    walk = walk_type()
    digest = walk.digest(entry_point.call)
    return {"the function or its arguments": digest, **walk.values}
