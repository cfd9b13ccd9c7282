"""Moves a call of `strategy.run` into the `tf.function` that it would otherwise call."""

import weakref
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter


class Lifted:
    """Puts a run inside of a tf.function: the one that is the replica function, or a new one."""

    def __init__(self, run: Callable) -> None:
        self._run = run
        self._of_python: dict[Callable, Callable] = {}
        # A program may make one for each model.
        self._of_graphs: weakref.WeakKeyDictionary = weakref.WeakKeyDictionary()

    def clear(self) -> None:
        """Forgets all traces."""
        self._of_python.clear()
        self._of_graphs.clear()

    def __call__(self, fn: Any) -> Callable:
        is_graph = graph_adapter.is_tf_function(fn)
        lifted = self._of_graphs if is_graph else self._of_python
        if fn not in lifted:
            python_function = fn.python_function if is_graph else fn

            def run(*args: Any, **kwargs: Any) -> Any:
                return self._run(python_function, args, kwargs)

            if is_graph:
                lifted[fn] = graph_adapter.with_python_function(fn, run)
            else:
                lifted[fn] = tf.function(run, autograph=False, reduce_retracing=True)
        return lifted[fn]
