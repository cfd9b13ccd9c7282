"""Adapts a `SourcePlan` for equal parts to the workers' shares."""

import dataclasses

from tf_syncdist.data.shares.shares import Shares, in_lowest_terms, in_whole_units
from tf_syncdist.data.sources.batch_pieces import full_batch_size, takes_single_examples
from tf_syncdist.data.sources.source_plan import Cut, SourcePlan, cuts_of, map_cuts


def with_files_by_shares(plan: SourcePlan, shares: Shares) -> SourcePlan:
    """Returns a plan in which the workers' own record files follow their shares."""

    def reassign(cut: Cut) -> Cut:
        return dataclasses.replace(cut, own_files=cut.own_files and cut.own_files.by(shares))

    return map_cuts(plan, reassign)


def has_balanced_files(plan: SourcePlan) -> bool:
    return all(cut.own_files.is_balanced for cut in cuts_of(plan) if cut.own_files)


def fitted_shares(plan: SourcePlan, shares: Shares) -> Shares:
    """Returns the shares that the parts of a source really have.

    If the pieces of each step follow these, all workers reach the end of their parts together.
    """
    first, *others = cuts_of(plan)
    if not shares:
        return ()
    if first.own_files and not others:
        return in_lowest_terms(first.own_files.parts)
    size = full_batch_size(plan) if takes_single_examples(plan) else None
    return in_lowest_terms(in_whole_units(shares, size)) if size else shares
