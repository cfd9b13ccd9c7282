"""A divided source says when its shares can change, and gives the true reason if they cannot."""

from types import SimpleNamespace

import pytest
import tensorflow as tf

from tf_syncdist.data.change_limits import ChangeLimits
from tf_syncdist.data.input_plan import (
    DatasetFacts,
    FitInput,
    InputStart,
    ReplicaLayout,
    plan_input,
)

KNOWN = tf.data.Dataset.range(60)
UNKNOWN = KNOWN.filter(lambda n: True)


def limits_of(data, steps_per_epoch, completed_passes=0):
    fit = FitInput(steps_per_epoch=steps_per_epoch)
    facts = DatasetFacts(int(data.cardinality()), is_cut=True)
    plan = plan_input(facts, fit, ReplicaLayout(2, ("cpu",)))
    dataset = SimpleNamespace(passes=SimpleNamespace(number=completed_passes))
    call = SimpleNamespace(
        data=data,
        fit_input=lambda: fit,
        epoch_iterator=SimpleNamespace(_distributed_dataset=dataset),
    )
    return ChangeLimits(call, plan, None)


def test_a_known_length_allows_a_change_between_passes():
    limits = limits_of(KNOWN, 30)
    assert [not limits.at(InputStart(n)).why for n in range(5)] == [True, False, True, False, True]


def test_an_unknown_length_allows_a_change_without_steps_per_epoch():
    limits = limits_of(UNKNOWN, None)
    assert not limits.at(InputStart(1)).why


@pytest.mark.parametrize(
    ("data", "passes", "reason", "follows_members"),
    [
        (UNKNOWN, 0, "length is unknown", True),
        (UNKNOWN, 1, "length is unknown", False),
        (UNKNOWN.repeat(), 0, "endless", True),
    ],
)
def test_other_input_names_what_prevents_a_change(data, passes, reason, follows_members):
    limits = limits_of(data, 30, passes)
    limit = limits.at(InputStart(2))
    assert reason in limit.why and limit.follows_members == follows_members
