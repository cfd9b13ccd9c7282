"""The entry point of `strategy.evaluate` and `strategy.predict`."""

import functools
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.errors import AggregatorUnreachableError, ServiceError
from tf_syncdist.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.strategies.inference.evaluation import DividedEvaluation
from tf_syncdist.strategies.inference.prediction import DividedPrediction
from tf_syncdist.worker.evaluation import metric_states
from tf_syncdist.worker.evaluation.shard_exchange import SHARDS, ShardExchange
from tf_syncdist.worker.evaluation.validation import has_batch_hooks


class Inference:
    """Numbers a strategy's calls, and runs each one either divided or on this worker alone."""

    def __init__(self, hooks: FitHooks) -> None:
        self._hooks, self._worker = hooks, hooks.worker
        # Calls are counted since the last training step, so a worker that rejoins counts alike.
        self._step = self._calls = 0

    def call(self, method: str, model: Any, **arguments: Any) -> Any:
        """Runs "evaluate" or "predict" on a model, sharded across workers where possible."""
        exchange = self._open_exchange(method)
        if exchange is None:
            self._check_model(method, model)
            return getattr(model, method)(**arguments)
        try:
            self._check_model(method, model)
            if why_not := _why_not_divided(method, model, arguments["callbacks"]):
                exchange.withdraw(why_not)
                return getattr(model, method)(**arguments)
            loop = DividedEvaluation if method == "evaluate" else DividedPrediction
            result = loop(self._hooks, model, exchange).run(arguments)
        except Exception:
            # The script may catch the exception, so the other workers must not wait for its exit.
            exchange.withdraw()
            raise
        # The exchange is still open if this worker's input was empty.
        exchange.withdraw()
        return result

    def _open_exchange(self, method: str) -> ShardExchange | None:
        """Opens cross-worker communication for an inference call; `None` if it runs locally."""
        worker = self._worker
        if worker.member is None:
            return None
        if why := self._why_alone():
            self._explain(method, why)
            return None
        worker.recover()
        with worker.controller.up_to_date():
            step = worker.controller.run
        self._calls = self._calls + 1 if step == self._step else 1
        self._step = step
        explain = functools.partial(self._explain, method)
        finished = min(step, worker.session.exchanges.finished)
        return ShardExchange(worker.session, SHARDS.at(finished, step, self._calls), explain)

    def _why_alone(self) -> str:
        worker = self._worker
        assert worker.member is not None
        if not self._hooks.tracer.all_reduces_gradients:
            return "only `SyncReplicasStrategy` keeps the same weights on all workers"
        if not worker.is_open or worker.member.interrupted is not None:
            return "it has left the job"
        try:
            started = worker.session.wait_started()
        except (AggregatorUnreachableError, ServiceError) as error:
            return f"it has lost the aggregator: {error}"
        if worker.controller.step.lag.lacks_state:
            return "it is catching up with the job; the result is the same"
        if started.in_progress and not worker.session.exchanges.finished:
            return "it has joined a running job, and gets the job's weights only when it trains"
        return ""

    def _check_model(self, method: str, model: Any) -> None:
        if getattr(model, "distribute_strategy", None) is not self._hooks.tracer.strategy:
            raise ValueError(
                f"The first argument of `strategy.{method}` must be a Keras model of this "
                f"strategy. Received: model={model!r:.200}. Build or load the model within "
                "`with strategy.scope():`."
            )

    def _explain(self, method: str, why: str) -> None:
        index = self._worker.role.task_index
        text = f"worker {index} computes all batches of `strategy.{method}`, because {why}"
        self._worker.say_once(text, is_common=False)


def _why_not_divided(method: str, model: Any, callbacks: Any) -> str:
    """Returns why an inference call cannot be sharded, or "". Does not trace the model."""
    if not isinstance(model, keras.Model):
        return "the model is from `tf_keras`"
    phase = "test" if method == "evaluate" else "predict"
    for name in (method, f"make_{phase}_function"):
        if metric_states.overrides(model, name):
            return f"the model overrides `{name}`"
    if model.run_eagerly or tf.config.functions_run_eagerly():
        return "a step that runs eagerly cannot be analyzed"
    for callback in tf.nest.flatten(callbacks or []):
        if isinstance(callback, keras.callbacks.CallbackList) or has_batch_hooks(callback, phase):
            return f"the callback {type(callback).__name__} needs the results of every batch"
    return metric_states.why_stateful(model)
