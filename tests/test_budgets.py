"""The recorded CPU time of the gate, of each part and of the whole suite stays within a budget.

The suite is what `.ci/run --all` runs, so it does not include the tier `release`.
"""

from pathlib import Path

import pytest

from . import durations, tiers

# The record is from an AMD EPYC. With these, `.ci/run` should take at most 55 minutes on two
# cores of a 2 GHz Xeon, which needs about a third more CPU time.
MAX_GATE_CPU_SECONDS, MAX_PART_CPU_SECONDS = 850, 1750
# Do not raise this: make room for a new job by making other tests cheaper.
MAX_TOTAL_CPU_SECONDS = 6500

ROOT = Path(__file__).parents[1]
RECORDED = durations.recorded()


def in_suite(groups):
    return {group for group in groups if tiers.tier_of(group, RECORDED) != tiers.RELEASE}


def test_the_suite_is_within_its_budget():
    seconds = sum(RECORDED[group]["cpu_seconds"] for group in in_suite(RECORDED))
    assert seconds <= MAX_TOTAL_CPU_SECONDS


@pytest.mark.parametrize("tier", [tiers.GATE, *tiers.PARTS])
def test_a_tier_is_within_its_budget(tier):
    groups = [group for group in RECORDED if tiers.tier_of(group, RECORDED) == tier]
    seconds = sum(RECORDED[group]["cpu_seconds"] for group in groups)
    budget = MAX_GATE_CPU_SECONDS if tier == tiers.GATE else MAX_PART_CPU_SECONDS
    assert 0 < seconds <= budget, "Make tests cheaper, or move a folder in tests/tiers.py."


def test_every_test_counts_toward_the_budgets(collected_tests, request):
    files = {path.relative_to(ROOT).as_posix() for path in ROOT.glob("tests/**/test_*.py")}
    missing = files - {durations.file_of(group) for group in RECORDED}
    missing |= in_suite(map(durations.group_of, collected_tests)) - RECORDED.keys()
    if request.config.option.record_durations:
        missing -= {durations.group_of(test) for test in request.session.items}
        missing -= {test.nodeid.partition("::")[0] for test in request.session.items}
    assert not missing, "Run these files with `pytest -m '' --record_durations`."


def test_the_budget_of_the_gate_covers_the_core(collected_tests):
    core = (test for test in collected_tests if test.get_closest_marker("core"))
    groups = {durations.group_of(test) for test in core if not test.get_closest_marker("slow")}
    assert not {g for g in groups & RECORDED.keys() if tiers.tier_of(g, RECORDED) != tiers.GATE}
