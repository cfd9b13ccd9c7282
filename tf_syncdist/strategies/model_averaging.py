"""Synchronous model averaging, as a tf.distribute strategy."""

import numbers
import warnings
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.cutoff.planning import CutoffPolicy
from tf_syncdist.cutoff.policies.registry import serialize, waits_for_all
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.mixing import averaging
from tf_syncdist.observability.mixing_reports import Exchanges, MixingReport
from tf_syncdist.option_table import Trait, check
from tf_syncdist.propagation import FifoPropagation
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.strategies.learners.central_model import CentralModel, MixingState, OuterRounds
from tf_syncdist.strategies.learners.learner_tuning import tune
from tf_syncdist.strategies.learners.learners import LearnerStep
from tf_syncdist.strategies.mixing_strategy import MixingFitHooks, MixingStrategy
from tf_syncdist.tf_internals import optimizer_adapter
from tf_syncdist.tf_internals.devices import local_devices
from tf_syncdist.transport.session.session import SessionConfig
from tf_syncdist.worker import options
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.options import ConnectionOptions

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
    """Synchronous model averaging (Crossbow), or local SGD with an outer optimizer (DiLoCo).

    The strategy trains several replicas of a model, called *learners*. Each has its own weights,
    optimizer state and batches. After each step, every learner is pulled towards the *central
    model*, which tracks the learners' average. Batches can therefore stay small on many or large
    devices. With a single learner in the job, the result is bit-identical to plain training.

    The batch size that you pass to `fit` is the per-learner batch size. An epoch is one pass over
    the data: with k learners in the job, B batches take B / k steps, rounded up. You can keep the
    learning rate and momentum of a single learner; the central model moves like a model trained
    with k times the batch size. With `central_momentum=0`, all learners restart from the central
    model when the learning rate falls below 3/4 of its highest value since the last restart.

    `evaluate`, `predict`, `save`, `get_weights` and checkpoints use the central model, with the
    optimizer state of this worker's first learner. Each learner keeps its own batch normalization
    statistics. The central model uses their mean, taken over the local learners after each step and
    over all workers after each epoch. With `use_ema`, `fit` ends with the mean of the learners'
    moving averages.

    Every worker holds a copy of the central model and sends one sum over its learners to the
    aggregation service while they compute. By default, every step waits for all workers. A worker
    that joins late starts from the central model.

    On a slow network, use a long `period`. The learners then take `period` steps without
    communication, an outer optimizer applies their mean weight change to the central model, and all
    learners restart from the result. At the end of `fit`, the central model is set to the mean of
    the learners.

    For the arguments that are not listed here, see `SyncReplicasStrategy`.

    Args:
        learners_per_device: Number of learners on each device. Use more than one if a small batch
            does not saturate the device; each learner needs memory for a model and an optimizer.
            With "auto", `fit` adds learners while each one raises throughput by more than 10 %, and
            logs its measurements; in a custom loop, "auto" means 1. On CPUs, set
            `TF_NUM_INTRAOP_THREADS=1`. Default: 1.
        correction: Fraction of its distance to the central model by which a learner is pulled back.
            Lower it to let learners explore. With k learners in the job, values of 2 / (k + 1) or
            more overshoot. Default: `None`, which means 1 / k; with an outer optimizer, the
            learners then restart from the central model after each round.
        central_momentum: Momentum of the central model. 0 gives the least noise; 0.9 reaches a
            given loss slightly sooner. It compounds with the optimizer's momentum, which narrows
            the range of stable learning rates. Default: 0.9.
        period: Learners are averaged every `period` steps. On a slow network, increase it,
            preferably to 100 or more. Default: 1.
        outer_optimizer: A `keras.optimizers.SGD` that updates the central model. Only its learning
            rate, momentum and `nesterov` may be set. `SGD(1.0)` takes the mean of the learners, as
            FedAvg does. Default: `SGD(0.7, momentum=0.9, nesterov=True)` if `period` is at least 10
            and `correction` and `central_momentum` have their defaults; otherwise none.
        cutoff: A straggler policy from `tf_syncdist.cutoff`, such as `Deadline(seconds)`. Requires
            an outer optimizer. A late worker copies the central model and takes fewer local steps
            before the next round. Default: `FullSync()`, which waits for all workers.
        compression: As for `SyncReplicasStrategy`, or "int8", which packs seven values into 8
            bytes, less than a third of their float32 size. Default: `None`.

    Raises:
        ValueError: If an argument is invalid.
        CredentialsError: If a certificate, key or token is unusable or would be exposed.
        AggregatorUnreachableError: If the aggregation service does not answer in time.

    Examples:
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
        if deterministic and not waits_for_all(self._cutoff):
            check({Trait.DETERMINISTIC: "deterministic=True", Trait.CUTOFF: f"cutoff={cutoff}"})
        given = (correction, central_momentum)
        is_long = period >= _LONG_PERIOD and given == (None, 0.9)
        self._outer = _outer_settings(outer_optimizer, central_momentum) or (
            averaging.Rule(0.0, 0.9, 0.7, nesterov=True) if is_long else None
        )
        self._restarts = self._outer is not None and correction is None
        if not (self._restarts or waits_for_all(self._cutoff)):
            raise ValueError(
                "`cutoff` needs learners that restart from the central model after each round; "
                f"otherwise a late learner would fall behind. Received: cutoff={cutoff}, "
                f"period={period}, correction={correction}. Pass an `outer_optimizer` or a "
                "`period` of at least 10, and omit `correction`."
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
            ConnectionOptions.checked(locals()),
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
            steps_ahead=options.runs_between(self._period),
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
        """The correction in effect for the current number of learners (alpha in the paper)."""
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
                f"2 / (k + 1) = {largest:.3g}; larger values make the learners and the central "
                f"model overshoot each other. Received: correction={self.correction:g}. Omit it "
                "to use 1 / k, where k is the number of learners.",
                stacklevel=3,
            )

    def _mix(self, step: LearnerStep, compute: Callable[[], Any]) -> Any:
        return self._central.emit(step, compute)

    def _after_outside_write(self, variable: tf.Variable) -> None:
        super()._after_outside_write(variable)
        if variable.move is not None:
            variable.move.assign(tf.zeros_like(variable.move), read_value=False)

    def _owned(self, site: TracedStep) -> list[tf.Variable]:
        averages = {id(v.value) for o, _ in site.updates for v in optimizer_adapter.averages_of(o)}
        # Those of the central model besides.
        central = [v for v in self._worker.registry.alive() if v.name.startswith("tf_syncdist_")]
        return [v for v in super()._owned(site) if id(v) not in averages] + central

    # Reports.

    def report(self) -> MixingReport:
        """Returns how often the learners were averaged, and their distances to the central model.

        The report also shows which workers were late. Print it for a short summary.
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
        """Combines metrics and layer statistics across workers, as `fit` does after each epoch.

        Use it in custom loops. Every worker must call it at the same point in the script. Metrics
        then hold the results of all workers until the next training step, and batch normalization
        statistics are averaged. With an outer optimizer, the learners are averaged too, as at the
        end of `fit`.
        """
        self._close_round()
        super().synchronize()

    def _prepare_input(self, call: KerasCall, dataset: tf.data.Dataset) -> tf.data.Dataset:
        tunes, self._tunes = self._tunes, False
        # A rejoining worker starts at the job's step, although it has run none.
        has_run_steps = self.has_trained and self._central.runs_done
        if tunes and not (has_run_steps or self._tracer.lone_steps.count()):
            dataset = tune(
                self._tracer, call, dataset, self._member and self._member.session, self._lifted
            )
            self._warn_if_unstable()
        elif tunes and self.is_chief:
            # Functions that are traced already have one learner for ever.
            say(
                "learners_per_device='auto' uses 1 learner, because this strategy has already run "
                "training steps before this `fit`; pass an integer to use more"
            )
        return dataset


def _check(learners: Any, correction: Any, central_momentum: Any, period: Any) -> None:
    if learners != "auto" and not options.is_count(learners):
        raise ValueError(
            '`learners_per_device` must be a positive integer or "auto". Received: '
            f"learners_per_device={learners!r}."
        )
    if correction is not None and not (_is_real(correction) and 0 < correction < float("inf")):
        raise ValueError(
            "`correction` must be above 0 and finite; without a correction, the learners would "
            f"train independently. Received: correction={correction!r}. Omit it to use 1 / k, "
            "where k is the number of learners."
        )
    if not (_is_real(central_momentum) and 0 <= central_momentum < 1):
        raise ValueError(
            "`central_momentum` must be at least 0 and below 1, or the central model cannot "
            f"converge. Received: central_momentum={central_momentum!r}. Omit it to use 0.9."
        )
    options.check_period(period)


def _outer_settings(optimizer: Any, central_momentum: float) -> averaging.Rule | None:
    """Returns what a Keras SGD says of the central model; `None` if none is given."""
    if optimizer is None:
        return None
    if not isinstance(optimizer, keras.optimizers.SGD):
        raise ValueError(
            "`outer_optimizer` must be a keras.optimizers.SGD, whose learning rate and momentum "
            f"are used for the central model. Received: outer_optimizer={optimizer!r}. With a "
            "`period` of at least 10, omit it to use SGD(0.7, momentum=0.9, nesterov=True)."
        )
    if central_momentum != 0.9:
        raise ValueError(
            "Pass either `outer_optimizer` or `central_momentum`, because both set the momentum "
            f"of the central model. Received: central_momentum={central_momentum} and an "
            "`outer_optimizer`. Remove `central_momentum`."
        )
    config = optimizer.get_config()
    rate, momentum = config["learning_rate"], config["momentum"]
    others = {name: config[name] for name in _INNER_SETTINGS if config.get(name)}
    if others or not (_is_real(rate) and 0 < rate < float("inf") and 0 <= momentum < 1):
        raise ValueError(
            "`outer_optimizer` must have a constant learning rate above 0, a momentum in [0, 1), "
            f"and no other setting except `nesterov`. Received: learning_rate={rate!r}, "
            f"momentum={momentum!r}, {others}. Set schedules, clipping and other per-step options "
            "on the optimizer that you pass to `model.compile`."
        )
    return averaging.Rule(0.0, float(momentum), float(rate), bool(config["nesterov"]))


def _is_real(value: Any) -> bool:
    return isinstance(value, numbers.Real) and not isinstance(value, bool)
