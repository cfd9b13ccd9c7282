"""Keeps a late worker of an asynchronous job from using a model whose training it has missed.

Such a job keeps only the model that it is training. A worker that is still in an earlier `fit`
receives the weights of that later model, or none. This is harmless only if the script goes straight
on to train the same variables again, as in fine-tuning.
"""

from typing import TYPE_CHECKING

from tf_syncdist.errors import ResultUnavailableError

if TYPE_CHECKING:
    from tf_syncdist.strategies.learners.learners import MixedVariables


class MissedModel:
    """The variables of a `fit` that do not have the job's result.

    Args:
        variables: Those variables.
        fit: The number of that call.
        valid_from: The call whose weights they have instead, if any.
    """

    def __init__(self, variables: MixedVariables, fit: int, valid_from: int | None) -> None:
        self._variables, self._fit, self._valid_from = variables, fit, valid_from

    def is_valid_in(self, fit: int) -> bool:
        return self._valid_from is not None and fit >= self._valid_from

    def check_replaced_by(self, trained: MixedVariables) -> None:
        if not trained.includes(self._variables):
            raise self.error()

    def error(self) -> ResultUnavailableError:
        return ResultUnavailableError(
            f"This worker has missed `fit` call {self._fit}, and an asynchronous job keeps only "
            "the model that it is training. Train each model in a job of its own, or use "
            "`SyncReplicasStrategy`, which keeps the results of completed calls."
        )
