"""The interface through which the parts of a `fit` use its strategy."""

from typing import Any, Protocol

from tf_syncdist.checkpoints.trainee import Setting
from tf_syncdist.data.order.input_order import InputOrder, Inputs, StoredOrder
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.keras_hooks.script_checks.common_warnings import CommonWarnings
from tf_syncdist.keras_hooks.shared_files import SharedFiles
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.worker.fit_lifecycle import Fit, FitStart
from tf_syncdist.worker.worker import Worker


class StrategyHooks(Protocol):
    """`FitHooks` implements and documents these members."""

    worker: Worker
    tracer: StepTracer
    files: SharedFiles
    warnings: CommonWarnings
    is_elastic: bool
    pieces: int
    divides_source: bool
    has_batch_for_each_step: bool

    @property
    def setting(self) -> Setting: ...

    @property
    def batches_per_step(self) -> int: ...

    def order_of(self, inputs: Inputs, fit: Fit, stored: StoredOrder | None) -> InputOrder: ...

    def why_not_compiled(self, model: Any, batch: Any) -> str: ...

    def on_rejoin(self, call: KerasCall, start: FitStart) -> None: ...

    def begin_epoch(self, epoch: int) -> None: ...

    def end_batch(self, batch: int) -> None: ...

    def may_save(self, is_epoch_end: bool) -> bool: ...

    def end_epoch(self) -> None: ...

    def end_fit(self) -> None: ...
