"""Straggler policies: how many workers' gradients a round (one global step) waits for."""

from tf_syncdist.cutoff.planning import CutoffPolicy, Decision, Plan, Planner, RoundTimes, SliceView
from tf_syncdist.cutoff.policies.learned import LearnedCutoff
from tf_syncdist.cutoff.policies.order_statistics import Elfving, OrderStatistics
from tf_syncdist.cutoff.policies.registry import (
    BackupWorkers,
    Deadline,
    FullSync,
    deserialize,
    is_fixed,
    serialize,
    waits_for_all,
)

__all__ = [
    "BackupWorkers",
    "CutoffPolicy",
    "Deadline",
    "Decision",
    "Elfving",
    "FullSync",
    "LearnedCutoff",
    "OrderStatistics",
    "Plan",
    "Planner",
    "RoundTimes",
    "SliceView",
    "deserialize",
    "is_fixed",
    "serialize",
    "waits_for_all",
]
