"""The table of patches is complete, and Keras still reaches every patch in it."""

import configparser
import inspect
import io
import os
import re
import sys
from pathlib import Path

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist
from tf_syncdist.cluster.remote.variables import forwarded
from tf_syncdist.errors import SyncDistError, UnsupportedVersionError
from tf_syncdist.keras_hooks import patches
from tf_syncdist.tf_internals import graph_adapter, patching, source_adapter, versions

from ..multi_worker.harness import fork_server

pytestmark = pytest.mark.timeout(280)
X = np.ones((8, 3, 2), "float32")

LIST_CHANGES = """
import os, sys, types
import keras, tensorflow as tf, tf_syncdist
from tf_syncdist.keras_hooks import patches

def functions():
    modules = [m for n, m in list(sys.modules.items()) if n.startswith(("keras.", "tensorflow."))]
    classes = {v for m in modules for v in list(vars(m).values()) if type(v) is not types.ModuleType
               and issubclass(type(v), type)}
    return {(o, n): v for o in (*modules, *classes) for n, v in list(vars(o).items())
            if hasattr(type(v), "__get__")}

tf_syncdist.SyncReplicasStrategy
before = functions()
tf_syncdist.SyncReplicasStrategy()
known = {owner for owner, _ in before} | {keras.optimizers.Optimizer}
changed = {key: v for key, v in functions().items() if key[0] in known and before.get(key) is not v}
table = {(patch.owner, patch.name) for patch in patches.PATCHES}
installed = [vars(owner)[name] for owner, name in table]
print("missing:", sorted(name for _, name in table - changed.keys()))
print("others:", sorted(name for (_, name), value in changed.items() if value not in installed))
"""


@pytest.fixture
def strategy(monkeypatch):
    monkeypatch.delenv("TF_CONFIG", raising=False)
    return tf_syncdist.SyncReplicasStrategy()


def test_a_strategy_changes_what_the_table_lists(tmp_path):
    program, log = tmp_path / "program.py", tmp_path / "log"
    program.write_text(LIST_CHANGES)
    assert fork_server().start([str(program)], {}, tmp_path, log).wait(240) == 0, log.read_text()
    assert log.read_text().endswith("missing: []\nothers: ['stop_training']\n")


def _record_calls(monkeypatch, table):
    unreached = set(table)
    for patch in table:
        patch.install()

        def record(*args, patch=patch, replacement=patch.replacement, **kwargs):
            unreached.discard(patch)
            return replacement(*args, **kwargs)

        monkeypatch.setattr(patch, "replacement", graph_adapter.own_code(record))
    return unreached


def test_an_ordinary_program_reaches_every_patch(strategy, monkeypatch, tmp_path):
    unreached = _record_calls(monkeypatch, patches.PATCHES)
    with strategy.scope():
        keras.backend.clear_session(free_memory=False)
        dense = keras.layers.Dense(2, activity_regularizer="l2")
        model = keras.Sequential([keras.Input((3, 2)), dense, keras.layers.BatchNormalization()])
        model.compile(keras.optimizers.SGD(use_ema=True, clipnorm=1.0), "mse")
        scaled = keras.Sequential([keras.Input((3, 2)), keras.layers.Dense(2)])
        scaled.compile(keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD()), "mse")
    scaled.train_on_batch(X, X)
    swap = keras.callbacks.SwapEMAWeights(swap_on_epoch=True)
    model.fit(X, X, validation_data=(X, X), callbacks=[swap], verbose=0)
    model.train_on_batch(X, X), model.test_on_batch(X, X)
    model.predict(X, verbose=0), model.predict_on_batch(X), model.get_weights()
    dense.bias.assign_add(1.0), dense.bias.assign_sub(1.0)
    model.save(tmp_path / "model.keras"), model.save_weights(tmp_path / "model.weights.h5")
    model.save(tmp_path / "model.h5"), model.load_weights(tmp_path / "model.weights.h5")
    for name in ("model.keras", "model.h5"):
        keras.saving.load_model(tmp_path / name, compile=False)
    with pytest.raises(ValueError, match="format"):
        model.export(tmp_path / "exported", format="unknown")
    model.export(tmp_path / "exported", verbose=False)
    monkeypatch.setattr("sys.stdin", io.StringIO("n\n"))
    model.save(tmp_path / "model.keras", overwrite=False)
    assert tf.distribute.get_replica_context().all_reduce("SUM", tf.constant(1.0)) == 1
    for owner, name in patches.misplaced_calls.STARTUP_SETTINGS:
        with pytest.raises(TypeError, match="missing"):
            getattr(owner, name)()
    assert [patch.name for patch in unreached] == []


def test_datasets_reach_the_patches_of_the_import(monkeypatch):
    for patch in patches.IMPORT_PATCHES:
        # Other tests of this process do not expect them.
        monkeypatch.setattr(patch.owner, patch.name, getattr(patch.owner, patch.name))
    unreached = _record_calls(monkeypatch, patches.IMPORT_PATCHES)
    tf.data.Dataset.random(rerandomize_each_iteration=True).shuffle(2).cache()
    tf.random.uniform(())
    assert [patch.name for patch in unreached] == []


def test_no_module_of_keras_keeps_an_unpatched_function(strategy):
    for patch in patches.PATCHES:
        original = inspect.unwrap(getattr(patch.owner, patch.name))
        assert patching.aliases(patch.owner, patch.name, original) == []


def test_a_fit_that_bypasses_the_patch_is_refused(strategy):
    with strategy.scope():
        model = keras.Sequential([keras.Input((3, 2)), keras.layers.Dense(2)])
        model.compile("sgd", "mse")
    with pytest.raises(SyncDistError, match="Keras' original `fit` or `evaluate`"):
        inspect.unwrap(keras.Model.fit)(model, X, X, verbose=0)


def test_a_model_that_is_compiled_outside_the_scope_trains_on_one_worker(strategy):
    with strategy.scope():
        model = keras.Sequential([keras.Input((3, 2)), keras.layers.Dense(2)])
    model.compile("adam", "mse", metrics=[keras.metrics.MeanAbsoluteError()])
    model.fit(X, X, batch_size=4, verbose=0)
    assert int(model.optimizer.iterations) == 2


def test_an_untested_version_is_refused_unless_the_user_accepts_it(monkeypatch):
    monkeypatch.delenv("TF_CONFIG", raising=False)
    monkeypatch.setattr(sys.modules["keras"], "__version__", "3.99.0.dev1")
    versions.check.cache_clear()
    monkeypatch.setenv("TF_SYNCDIST_UNTESTED_VERSIONS", "0")
    for strategy in (tf_syncdist.SyncReplicasStrategy, tf_syncdist.GossipStrategy):
        with pytest.raises(UnsupportedVersionError, match=r"Keras 3\.99.*_UNTESTED_VERSIONS=1"):
            strategy()
    monkeypatch.setenv("TF_SYNCDIST_UNTESTED_VERSIONS", "1")
    assert tf_syncdist.SyncReplicasStrategy().num_replicas_in_sync == 1
    assert "TF_SYNCDIST_UNTESTED_VERSIONS" in forwarded(os.environ)


def test_a_private_name_that_has_gone_is_refused(monkeypatch):
    monkeypatch.setitem(source_adapter.MENTIONED, keras.Model.fit.__module__, "_renamed_epoch")
    versions.check.cache_clear()
    with pytest.raises(UnsupportedVersionError, match="relies on `_renamed_epoch`"):
        tf_syncdist.SyncReplicasStrategy()


def test_the_tested_versions_are_those_that_pip_installs():
    settings = configparser.ConfigParser()
    settings.read(Path(__file__).parents[2] / "setup.cfg")
    for library, (first, last) in versions.TESTED.items():
        line = f"{library.lower()} >={first[0]}.{first[1]},<{last[0]}.{last[1] + 1}"
        assert re.search(rf"^{re.escape(line)}$", settings["options"]["install_requires"], re.M)


def test_a_trainer_that_is_no_model_can_still_be_compiled(strategy):
    """Keras' own tests combine the base class of `Model`, which has our patches, with layers."""
    trainer = keras.Model.__bases__[0]

    class Trainable(trainer, keras.layers.Dense):
        def __init__(self):
            keras.layers.Dense.__init__(self, 1)
            trainer.__init__(self)

    layer = Trainable()
    layer.compile("sgd", "mse")
    assert layer.compiled
