"""Finds the properties of a script and its model that limit the advice on options."""

from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.option_table import Trait, Traits, present
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.tf_internals.variables import is_recurrent_state, recurrent_states


def traits_of_step(step: TracedStep, call: KerasCall | None, has_own_data: bool) -> Traits:
    """Returns the traits of a newly traced step; `call` is `None` in a custom loop."""
    if call is None:
        is_stateful = any(map(is_recurrent_state, step.variables))
    else:
        is_stateful = bool(recurrent_states(call.model))
    return present(
        {
            Trait.OWN_LOOP: call is None or call.is_legacy or isinstance(call.data, WorkerDataset),
            Trait.OWN_DATA: has_own_data,
            Trait.SINGLE_BATCHES: call is not None and call.method == "train_on_batch",
            Trait.STATEFUL: is_stateful,
            Trait.FLOAT8: step.overwritten,
        }
    )
