"""The validated arguments of `SyncReplicasStrategy`, and what follows from them in a cluster."""

import dataclasses

from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.cutoff import FullSync, LearnedCutoff
from tf_syncdist.cutoff.planning import CutoffPolicy
from tf_syncdist.cutoff.policies.registry import is_fixed, serialize, waits_for_all
from tf_syncdist.option_table import Ability, Trait, Traits, check, limit
from tf_syncdist.propagation import FifoPropagation, PriorityPropagation
from tf_syncdist.propagation.policies import NetworkPropagation, Propagation
from tf_syncdist.propagation.policies import serialize as serialize_propagation
from tf_syncdist.step.compression.settings import LowRankCompression
from tf_syncdist.step.runtime.step_exchanges import POLICIES
from tf_syncdist.step.step_capabilities import StepCapabilities, capabilities_of
from tf_syncdist.strategies.replica_input.share_option import ShareOption
from tf_syncdist.transport.session.session import SessionConfig
from tf_syncdist.worker import options
from tf_syncdist.worker.options import ConnectionOptions


def spans_hosts(role: ClusterRole) -> bool:
    """Returns whether gradients cross a network.

    All workers must agree on that, so `limit_gbps`, which may differ among them, does not count.
    """
    return role.num_workers > 1 and bool(role.standbys)


@dataclasses.dataclass(frozen=True, kw_only=True)
class ReplicaOptions:
    """See `SyncReplicasStrategy`. Creating it checks all that does not depend on the cluster."""

    cutoff: CutoffPolicy
    worker_shares: ShareOption
    partial: bool
    elastic: bool
    pieces: int | None
    whole_batches: bool
    synchronize_batch_norm: bool | None
    exact: bool
    bucket_bytes: int | None
    given_propagation: Propagation | None
    compression: LowRankCompression | str | None
    deterministic: bool
    nonfinite: str
    history_rounds: int
    history_bytes: int
    min_workers: int | None
    skip_lost_examples: bool
    timeline: str | None
    connection: ConnectionOptions
    default_propagation: Propagation = FifoPropagation()
    uses_network: bool = False

    def __post_init__(self) -> None:
        if self.bucket_bytes is not None:
            options.check_range("bucket_bytes", self.bucket_bytes, 1, options.MAX_BUCKET_BYTES)
        options.check_range("history_rounds", self.history_rounds, 0)
        options.check_range("history_bytes", self.history_bytes, 0)
        options.check_choice("nonfinite", self.nonfinite, POLICIES)
        options.check_flag("skip_lost_examples", self.skip_lost_examples)
        check(self._received(), are_in_effect=False)

    def _received(self, role: ClusterRole | None = None, num_devices: int = 1) -> dict[Trait, str]:
        """Returns the traits of the options and the cluster, each with its cause for an error."""
        shares, num_ps = self.worker_shares, len(role.aggregators) if role else 0
        has_cutoff, cutoff = self.drops_gradients, f"cutoff={self.cutoff}"
        candidates = (
            (Trait.AUTO_SHARES, shares.is_auto, 'worker_shares="auto"'),
            (Trait.LISTED_SHARES, shares.shares, f"worker_shares={shares.given}"),
            (Trait.CUTOFF, has_cutoff, cutoff),
            (Trait.UNTIMED_CUTOFF, has_cutoff and not self._has_limit, cutoff),
            (Trait.CUTOFF_WITH_SHARES, self._has_limit and shares.is_auto, cutoff),
            (Trait.PARTIAL, self.partial, "partial=True"),
            (Trait.ELASTIC, self.elastic, "elastic=True"),
            (Trait.PIECES, self.pieces, f"pieces={self.pieces}"),
            (Trait.WHOLE_BATCHES, self.whole_batches, "whole_batches=True"),
            (Trait.SYNCHRONIZED_NORM, self.synchronize_batch_norm, "synchronize_batch_norm=True"),
            (Trait.INEXACT, not self.exact, "exact=False"),
            (Trait.LOW_RANK, self.low_rank(), f"compression={self.compression!r}"),
            (Trait.PRIORITIES, self.is_prioritized, f"propagation={self.propagation}"),
            (Trait.DEFAULT_DEFERRAL, self._defers_by_default, "propagation=None"),
            (Trait.DETERMINISTIC, self.deterministic, "deterministic=True"),
            (Trait.NONFINITE, self.nonfinite != "pass", f"nonfinite={self.nonfinite!r}"),
            (Trait.SEVERAL_DEVICES, num_devices > 1, f"{num_devices} devices"),
            (Trait.SEVERAL_AGGREGATORS, num_ps > 1, f"{num_ps} `ps` tasks"),
            (Trait.NEW_WORKERS, role and role.most_workers, "`max_workers`"),
        )
        return {trait: cause for trait, is_present, cause in candidates if is_present}

    def _in_effect(self, num_workers: int, num_devices: int = 1) -> dict[Trait, str]:
        """Like `_received`, for the result of `in_cluster`, without what one worker ignores."""
        found = self._received(num_devices=num_devices)
        if self.parts_of_batch(num_workers) < num_workers:
            found[Trait.BACKUP_WORKERS] = found[Trait.CUTOFF]
        if num_workers == 1:
            for ignored in (Trait.ELASTIC, Trait.PRIORITIES, Trait.WHOLE_BATCHES):
                found.pop(ignored, None)
        return found

    def traits(self, role: ClusterRole | None = None, num_devices: int = 1) -> Traits:
        return frozenset(self._received(role, num_devices))

    @property
    def propagation(self) -> Propagation:
        return self.given_propagation or self.default_propagation

    @property
    def is_prioritized(self) -> bool:
        return isinstance(self.propagation, PriorityPropagation)

    @property
    def _defers_by_default(self) -> bool:
        return self.propagation == NetworkPropagation(defers=True)

    @property
    def _why_sent_at_once(self) -> str:
        """Why a worker computes all gradients before it sends any, if it does."""
        rule = limit(Ability.OVERLAP, self.traits())
        return rule.why if rule else ""

    @property
    def _why_fifo_by_default(self) -> str:
        if not self.uses_network:
            return "the job runs on one host"
        if self.bucket_bytes is not None and not self._why_sent_at_once:
            return "`bucket_bytes` selects `FifoPropagation()`"
        return self._why_sent_at_once

    @property
    def why_no_overlap(self) -> str:
        """Why the options keep a worker from sending gradients during the backward pass, or ""."""
        if not getattr(self.propagation, "overlap", True):
            return "`propagation` has `overlap=False`"
        return self._why_sent_at_once

    @property
    def why_not_deferred(self) -> str:
        """Why the options keep an update from overlapping with the next step, or ""."""
        if self.is_prioritized or self._defers_by_default:
            return ""
        if isinstance(self.propagation, NetworkPropagation):
            return "the workers on a host sum their gradients first, which saves more time"
        if self.given_propagation:
            return "`propagation` is a `FifoPropagation`"
        return self._why_fifo_by_default

    @property
    def _min_workers(self) -> int:
        return 1 if self.min_workers is None else self.min_workers

    @property
    def _has_limit(self) -> bool:
        return isinstance(self.cutoff, LearnedCutoff) and self.cutoff.min_gain is not None

    @property
    def drops_gradients(self) -> bool:
        """Whether the cutoff applies a round without a late worker, instead of repeating it."""
        return not (waits_for_all(self.cutoff) or (self._has_limit and self.worker_shares.is_auto))

    @property
    def repeats_rounds(self) -> bool:
        """Whether the job must not apply a round that lacks a worker's examples."""
        return not (self.drops_gradients or self.partial or self.elastic)

    @property
    def divides_source(self) -> bool:
        return self.whole_batches and not self.pieces

    def low_rank(self) -> LowRankCompression | None:
        """Returns the settings of low-rank compression; raises for an invalid `compression`."""
        if isinstance(self.compression, LowRankCompression):
            return self.compression
        options.check_choice("compression", self.compression, (*options.COMPRESSIONS, "low_rank"))
        return LowRankCompression() if self.compression == "low_rank" else None

    def in_cluster(self, role: ClusterRole) -> ReplicaOptions:
        """Checks the options against a cluster; returns them with their effective values."""
        check(self._received(role), are_in_effect=False)
        cutoff, pieces = self.cutoff, options.pieces(self.elastic, self.pieces, role.num_workers)
        if role.num_workers == 1 and is_fixed(cutoff):
            # Users try a script in one process before they give it a cluster.
            cutoff = FullSync()
        options.check_faults(self._min_workers, self.connection.detection_seconds, role.num_workers)
        shares = self.worker_shares.in_cluster(role.num_workers)
        chosen = dataclasses.replace(
            self, cutoff=cutoff, pieces=pieces, worker_shares=shares, uses_network=spans_hosts(role)
        )
        check(chosen._in_effect(role.num_workers))
        options.check_planner(cutoff, role)
        return dataclasses.replace(chosen, default_propagation=chosen._default_propagation(role))

    def check_devices(self, num_workers: int, num_devices: int) -> None:
        """Completes `in_cluster`, which must not list the devices: that initializes TensorFlow."""
        check(self._in_effect(num_workers, num_devices))

    def _default_propagation(self, role: ClusterRole) -> Propagation:
        if self._why_fifo_by_default:
            return FifoPropagation()
        # Host-local sums save more time than priorities, and need slices in a fixed order. A job
        # with a cutoff has no such sums.
        shares_host = any(len(standby.workers) > 1 for standby in role.standbys)
        return NetworkPropagation(defers=not (shares_host and waits_for_all(self.cutoff)))

    def parts_of_batch(self, num_workers: int) -> int:
        return self.pieces or self.cutoff.replicas_to_aggregate(num_workers)

    def capabilities(self, num_workers: int) -> StepCapabilities:
        return capabilities_of(frozenset(self._in_effect(num_workers)), self._overlaps(num_workers))

    def _overlaps(self, num_workers: int) -> bool:
        """Returns whether it pays to send gradients while the backward pass still runs."""
        is_requested = self.is_prioritized and num_workers > 1
        return not self.why_no_overlap and (self.uses_network or is_requested)

    def session_config(self, role: ClusterRole, strategy: str) -> SessionConfig:
        # Workers compare this text when they join, and the dashboard shows it.
        strategy += f"(pieces={self.pieces})" if self.pieces else ""
        strategy += f"(compression={self.low_rank()})" if self.low_rank() else ""
        if self.worker_shares:
            strategy += f"(worker_shares={list(self.worker_shares.shares) or 'auto'})"
        defaults = {
            "partial": False,
            "whole_batches": False,
            "synchronize_batch_norm": None,
            "exact": True,
            "skip_lost_examples": False,
        }
        for name, default in defaults.items():
            strategy += "" if (value := getattr(self, name)) == default else f"({name}={value})"
        return SessionConfig(
            cutoff=serialize(self.cutoff),
            history_rounds=self.history_rounds,
            history_bytes=self.history_bytes,
            deterministic=self.deterministic,
            min_workers=self._min_workers,
            repeats_rounds=self.repeats_rounds,
            waits_for_absent=self.repeats_rounds and not self.skip_lost_examples,
            skips_lost_examples=self.skip_lost_examples,
            propagation=serialize_propagation(self.propagation),
            credit_bytes=getattr(self.propagation, "credit_bytes", 0),
            steps_ahead=int(self.is_prioritized or self._defers_by_default),
            timeline=options.timeline(self.timeline, role),
            strategy=strategy,
            traits=tuple(trait.name for trait in self._received(role)),
            elastic=self.elastic,
            cluster=(role.workers, role.aggregators),
            **self.connection.session(role),
        )
