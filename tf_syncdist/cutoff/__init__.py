"""Straggler policies: how many workers' gradients a round (one global step) waits for."""

from tf_syncdist.cutoff.planning import RoundTimes, SliceView
from tf_syncdist.cutoff.policies.learned import LearnedCutoff
from tf_syncdist.cutoff.policies.order_statistics import Elfving, OrderStatistics
from tf_syncdist.cutoff.policies.registry import BackupWorkers, Deadline, FullSync

__all__ = [
    "BackupWorkers",
    "Deadline",
    "Elfving",
    "FullSync",
    "LearnedCutoff",
    "OrderStatistics",
    "RoundTimes",
    "SliceView",
]
