"""Synchronous model averaging, as a tf.distribute strategy."""

import numbers
import warnings
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.cutoff import CutoffPolicy, serialize, waits_for_all
from tf_syncdist.mixing import averaging
from tf_syncdist.observability.mixing_reports import Exchanges, MixingReport
from tf_syncdist.propagation import FifoPropagation
from tf_syncdist.strategies.mixing_strategy import MixingFitHooks, MixingStrategy
from tf_syncdist.training.job import options
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.model_mixing.central_model import CentralModel, MixingState, OuterRounds
from tf_syncdist.training.model_mixing.learner_tuning import tune
from tf_syncdist.training.model_mixing.learners import LearnerStep
from tf_syncdist.training.step.traced_step import TracedStep
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.devices import local_devices
from tf_syncdist.transport.session.session import SessionConfig

# From this period on, an outer optimizer is the default.
_LONG_PERIOD = 10
# Settings of a Keras SGD that the central model has no use for.
_INNER_SETTINGS = (
    "weight_decay",
    "clipnorm",
    "global_clipnorm",
    "clipvalue",
    "use_ema",
    "loss_scale_factor",
    "gradient_accumulation_steps",
)


class _AveragingFitHooks(MixingFitHooks):
    def end_fit(self) -> None:
        self._strategy._close_round()


class ModelAveragingStrategy(MixingStrategy):
    """Trains several copies of a model with small batches, and averages them.

    Each copy, a *learner*, has weights, an optimizer's state and batches of its own. After each
    step, it is pulled back towards the average of all, the *central model*. So batches stay small
    where devices are many or large.

    The batch size given to `model.fit` is that of a learner. An epoch is still one pass over the
    data: with k learners in the job it has 1 / k as many steps as there are batches, rounded up.
    Learning rate and momentum may stay what they are for one learner; the central model moves like
    one that is trained with the k-fold batch. When the learning rate drops, by a quarter or more,
    all learners start again from the central model.

    evaluate, predict, save, get_weights and checkpoints see the central model, never a learner.
    Optimizers in them are the first learner's of this worker. The statistics of batch normalization
    are each learner's own, and the central model's are their mean: over the learners of a worker
    after each step, over those of all workers after each epoch. With one learner in all this is
    plain training, bit for bit.

    Across workers the learners of a worker share its copy of the central model, and one sum per
    worker travels through the aggregation service while learners compute. Every step waits for
    every worker. A worker that joins late starts from the central model.

    With a long `period`, for networks that are too thin for an exchange in every step, the central
    model has an optimizer of its own (DiLoCo). After `period` steps without any exchange it moves
    by the mean of what learners have learned, and all go on from there. At the end of a `fit` it
    becomes the mean of the learners. Only with such rounds is a `cutoff` of use: a worker that is
    late takes over the central model, and makes fewer steps until the next round.

    Args:
        learners_per_device: How many learners each device of a worker trains. Use more than one if
            a small batch does not keep a device busy; each takes the memory of a model and an
            optimizer. With "auto", `model.fit` adds learners as long as each raises the speed by
            more than a tenth, and prints what it has tried; in a custom loop, "auto" stands for 1.
            On CPUs, set TF_NUM_INTRAOP_THREADS=1. Default: 1.
        correction: By which part of its distance to the central model a learner is pulled back.
            Lower it to let learners explore; from 2 / (k + 1) on, with k learners in all, averaging
            overshoots. Default: `None`, for 1 / k; with an outer optimizer, learners then continue
            from the central model.
        central_momentum: Momentum of the central model. With 0, it has the least noise; with 0.9,
            it reaches a given loss a little sooner. Default: 0.9.
        period: Learners are averaged in every `period`-th step. Raise it if the network is slow,
            best to 100 or more. Default: 1.
        cluster_resolver: See `SyncReplicasStrategy`, as for all that are not listed.
        outer_optimizer: Moves the central model: a `keras.optimizers.SGD`, of which learning rate,
            momentum and `nesterov` are used. Default: `None`, for SGD(0.7, momentum=0.9,
            nesterov=True) if `period` is 10 or more and neither `correction` nor
            `central_momentum` is given. SGD(1.0) takes the mean of the learners, as FedAvg does.
        cutoff: With an outer optimizer, a policy of `tf_syncdist.cutoff` that does not wait for
            slow workers, such as `Deadline(seconds)`. Default: `None`, it waits for all.
        compression: See `SyncReplicasStrategy`. "int8" sends seven values in 8 bytes, less than a
            third of float32. Default: `None`.

    Raises:
        ValueError: If an argument cannot be.
        CredentialsError: If a certificate, key or token cannot be used or would be exposed.
        AggregatorUnreachableError: If the service does not answer in time.

    Example:

    >>> import keras
    >>> strategy = ModelAveragingStrategy(learners_per_device=2)
    >>> with strategy.scope():
    ...     model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
    ...     model.compile("sgd", "mse")

    References:
        Koliousis et al.: CROSSBOW: Scaling Deep Learning with Small Batch Sizes on Multi-GPU
        Servers, arXiv 1901.02244, algorithm 1.
        Douillard et al.: DiLoCo: Distributed Low-Communication Training of Language Models, arXiv
        2311.08105.
    """

    _hooks_class = _AveragingFitHooks

    def __init__(
        self,
        learners_per_device: int | str = 1,
        correction: float | None = None,
        central_momentum: float = 0.9,
        period: int = 1,
        cluster_resolver: tf.distribute.cluster_resolver.ClusterResolver | None = None,
        *,
        outer_optimizer: keras.optimizers.SGD | None = None,
        cutoff: CutoffPolicy | None = None,
        insecure: bool = False,
        tls_cert: str | None = None,
        tls_key: str | None = None,
        tls_ca: str | None = None,
        token: str | None = None,
        transport: str = "auto",
        compression: str | None = None,
        deterministic: bool = False,
        min_workers: int = 1,
        detection_seconds: float = 3.0,
        limit_gbps: float | None = None,
        connect_timeout_seconds: float = 30.0,
        timeout_seconds: float = 600.0,
        print_report: bool = True,
        status_port: int | None = None,
    ) -> None:
        _check(learners_per_device, correction, central_momentum, period)
        options.check_choice("compression", compression, options.MODEL_COMPRESSIONS)
        self._cutoff = options.policy(None, cutoff)
        options.check_order(deterministic, self._cutoff)
        given = (correction, central_momentum)
        is_long = period >= _LONG_PERIOD and given == (None, 0.9)
        self._outer = _outer_settings(outer_optimizer, central_momentum) or (
            averaging.Rule(0.0, 0.9, 0.7, nesterov=True) if is_long else None
        )
        self._restarts = self._outer is not None and correction is None
        if not (self._restarts or waits_for_all(self._cutoff)):
            raise ValueError(
                "`cutoff` needs learners that go on from the central model after a round, or a "
                "late one would be left behind. Received: "
                f"cutoff={cutoff}, period={period}, correction={correction}. Give an "
                "`outer_optimizer`, or a `period` from 10, and leave `correction` out."
            )
        self._tunes = learners_per_device == "auto"
        self._learners_given = "auto" if self._tunes else int(learners_per_device)
        self._correction = correction
        self._momentum = central_momentum
        self._period = period
        self._deterministic = deterministic
        self._min_workers = min_workers
        super().__init__(
            cluster_resolver,
            ConnectionOptions.among(locals()),
            learners_per_device=1 if self._tunes else learners_per_device,
            compression=compression,
        )
        if self._restarts:
            waits = waits_for_all(self._cutoff)
            self._central = OuterRounds(self._tracer, self._rule, waits, self._emit_run)
        else:
            self._central = CentralModel(self._tracer, self._rule)
        self._warn_if_unstable()
        if self._member is not None:
            self._start_rounds(
                MixingState(self._worker.registry, self._learners), FifoPropagation()
            )

    def _session_config(self) -> SessionConfig:
        config = super()._session_config()
        return config._replace(
            cutoff=serialize(self._cutoff),
            deterministic=self._deterministic,
            # Between two rounds nobody waits for anybody.
            runs_ahead=options.runs_between(self._period),
        )

    def _described(self) -> str:
        correction = None if self._correction is None else float(self._correction)
        devices = len(local_devices())
        outer = ""
        if self._outer is not None:
            sgd = self._outer
            values = f"{sgd.learning_rate:g}, {sgd.momentum:g}, {sgd.nesterov}"
            outer = f", outer_optimizer=SGD({values})"
        return (
            f"{type(self).__name__}(learners_per_device={self._learners_given!r}, "
            f"correction={correction}, central_momentum={float(self._momentum)}, "
            f"period={int(self._period)}{outer}) with {devices} device(s) in each worker"
        )

    @property
    def correction(self) -> float:
        """alpha, for as many learners as there are now."""
        if self._correction is not None:
            return self._correction
        workers = self._cutoff.replicas_to_aggregate(self.num_workers)
        return 1 / (workers * self.learners_per_worker)

    def _rule(self) -> averaging.Rule:
        """Returns how learners are averaged, for as many as there are now."""
        outer = self._outer or averaging.Rule(0.0, self._momentum)
        return outer._replace(
            correction=self.correction, restarts=self._restarts, period=self._period
        )

    def _warn_if_unstable(self) -> None:
        largest = averaging.largest_stable_correction(self.num_learners)
        if self.num_learners > 1 and not self._restarts and self.correction >= largest:
            warnings.warn(
                f"With {self.num_learners} learners, averaging is stable for a `correction` below "
                f"2 / (k + 1) = {largest:.3g}; above, learners and the central model overshoot one "
                f"another. Received: correction={self.correction:g}. Leave it out for 1 / k.",
                stacklevel=3,
            )

    def _mix(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        return self._central.emit(step, compute)

    def _after_outside_write(self, variable: tf.Variable) -> None:
        super()._after_outside_write(variable)
        if variable.move is not None:
            variable.move.assign(tf.zeros_like(variable.move), read_value=False)

    def _owned(self, site: TracedStep) -> list[tf.Variable]:
        averages = {id(v.value) for o, _ in site.updates for v in adapter.averages_of(o)}
        # Those of the central model besides.
        central = [v for v in self._worker.registry.alive() if v.name.startswith("tf_syncdist_")]
        return [v for v in super()._owned(site) if id(v) not in averages] + central

    # Reports.

    def report(self) -> MixingReport:
        """Returns how often learners were averaged, and how far they are from the central model.

        Printed, it is a few plain lines. No learner is stale: every run waits for all workers.

        Returns:
            A `tf_syncdist.observability.mixing_reports.MixingReport`.
        """
        rounds = super().report()
        distances, distance = self._learners.distances()
        averaged = 0 if self._is_alone else self._central.rounds_done
        return MixingReport(
            self.worker_index,
            self.num_workers,
            rounds.rounds if self._is_alone else self._central.runs_done,
            Exchanges(averaged, averaged),
            tuple(Exchanges(rounds.rounds, w.contributed) for w in rounds.workers),
            distance,
            learners=tuple(distances),
            rounds=rounds,
        )

    # Keras.

    def _close_round(self) -> None:
        if not self._is_alone:
            self._central.close()

    def synchronize(self) -> None:
        """Combines over all workers, now, what Keras' `fit` combines after every epoch.

        Metrics have the results of all workers until the next training run, and the statistics of
        batch normalization are averaged. With an outer optimizer, so are the learners, as at the
        end of a `fit`. Every worker must call it at the same place. For custom loops.
        """
        self._close_round()
        super().synchronize()

    def _prepare_input(self, call: KerasCall, dataset: tf.data.Dataset) -> tf.data.Dataset:
        tunes, self._tunes = self._tunes, False
        if tunes and not (self.has_trained or self._tracer.counted_alone()[0]):
            dataset = tune(
                self._tracer, call, dataset, self._member and self._member.session, self._lifted
            )
            self._warn_if_unstable()
        elif tunes and self.is_chief:
            # Functions that are traced already have one learner for ever.
            say("learners_per_device='auto' is 1, since something was trained before this fit")
        return dataset


def _check(learners: Any, correction: Any, central_momentum: Any, period: Any) -> None:
    if learners != "auto" and not options.is_count(learners):
        raise ValueError(
            '`learners_per_device` must be a number from 1, or "auto". '
            f"Received: learners_per_device={learners!r}."
        )
    if correction is not None and not (_is_real(correction) and 0 < correction < float("inf")):
        raise ValueError(
            "`correction` must be above 0, since learners that are not corrected have nothing to "
            f"do with one another. Received: correction={correction!r}. Leave it out for 1 / k."
        )
    if not (_is_real(central_momentum) and 0 <= central_momentum < 1):
        raise ValueError(
            "`central_momentum` must be from 0 to below 1, or the central model never comes to "
            f"rest. Received: central_momentum={central_momentum!r}. Leave it out for 0.9."
        )
    options.check_period(period)


def _outer_settings(optimizer: Any, central_momentum: float) -> averaging.Rule | None:
    """Returns what a Keras SGD says of the central model; `None` if none is given."""
    if optimizer is None:
        return None
    if not isinstance(optimizer, keras.optimizers.SGD):
        raise ValueError(
            "`outer_optimizer` must be a keras.optimizers.SGD, whose learning rate and momentum "
            f"are used for the central model. Received: outer_optimizer={optimizer!r}. Leave it "
            "out for SGD(0.7, momentum=0.9, nesterov=True) with a `period` from 10."
        )
    if central_momentum != 0.9:
        raise ValueError(
            "Expected `outer_optimizer` or `central_momentum`, because either says which momentum "
            f"the central model has. Received: central_momentum={central_momentum} besides an "
            "`outer_optimizer`. Leave `central_momentum` out."
        )
    config = optimizer.get_config()
    rate, momentum = config["learning_rate"], config["momentum"]
    others = {name: config[name] for name in _INNER_SETTINGS if config.get(name)}
    if others or not (_is_real(rate) and 0 < rate < float("inf") and 0 <= momentum < 1):
        raise ValueError(
            "`outer_optimizer` must have a constant learning rate above 0, a momentum from 0 to "
            "below 1, perhaps `nesterov`, and no other setting. Received: "
            f"learning_rate={rate!r}, momentum={momentum!r}, {others}. Give the optimizer of "
            "`model.compile` what is meant for each step."
        )
    return averaging.Rule(0.0, float(momentum), float(rate), bool(config["nesterov"]))


def _is_real(value: Any) -> bool:
    return isinstance(value, numbers.Real) and not isinstance(value, bool)
