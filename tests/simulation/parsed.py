"""The flags of `python -m tf_syncdist.simulate`, without those of other programs."""

from types import SimpleNamespace

_DEFAULTS = dict.fromkeys(
    ("workers", "rounds", "law", "nodes", "trace", "cutoff", "plot", "json_out")
)


def parsed(**given: object) -> SimpleNamespace:
    """Returns flags as they are after parsing, when these were given."""
    others = {"sweep": False, "late_workers_stay_busy": False, "seed": 0, "first_round": 0}
    others |= {"pauses": None, "pausing_hosts": None, "dedicated_aggregators": False}
    return SimpleNamespace(**{**_DEFAULTS, **others, "paper_rule": False, **given})
