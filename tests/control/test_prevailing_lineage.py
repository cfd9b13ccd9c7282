"""The result history that prevails is the one whose workers form a quorum."""

from hypothesis import given
from hypothesis import strategies as st

from tf_syncdist.control.lineage import prevailing_lineage
from tf_syncdist.control.quorum import has_quorum


@given(st.dictionaries(st.integers(0, 7), st.sampled_from([3, 9]), min_size=1))
def test_the_holders_of_the_prevailing_history_are_a_quorum(lineages):
    winner = prevailing_lineage(lineages)
    assert has_quorum([worker for worker in lineages if lineages[worker] == winner], lineages)


def test_no_history_prevails_without_contributors():
    assert prevailing_lineage({}) is None
