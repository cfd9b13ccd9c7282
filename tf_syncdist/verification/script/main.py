"""The program of each process under `tf-syncdist verify`: runs the script, and stores its record.

usage: python -m tf_syncdist.verification.script.main PLAN (SCRIPT | -m MODULE) [arguments]
"""

import os
import runpy
import sys
import traceback
from collections.abc import Sequence

from tf_syncdist.cluster import roles
from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.cluster.launcher.remedies import file_race_advice, input_advice
from tf_syncdist.verification.comparison.records import ProcessRecord, summary_of
from tf_syncdist.verification.files import imports, python_hooks
from tf_syncdist.verification.files.overlay import FileOverlay
from tf_syncdist.verification.plans import RunPlan, ScriptStopped
from tf_syncdist.verification.script import apparent_cluster, side_effects


def main(plan: RunPlan, command: Sequence[str]) -> None:
    worker = roles.role_of(os.environ).task_index
    folder = plan.process_folder(worker)
    folder.mkdir(parents=True)
    record = ProcessRecord()
    overlay = FileOverlay(str(plan.run_folder / "files"), exempt=[plan.folder])
    try:
        _prepare(plan, record, worker, overlay)
        _run(command)
    except ScriptStopped as stop:
        record.stop_reason = stop.reason
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            advice = _advice(error, plan, record, overlay)
            record.error = f"{summary_of(error)}{_line_of(error)}\n{advice}".rstrip()
        # The exception must end the process, because that tells the strategy of the failure.
        raise
    finally:
        record.end(folder)


def _prepare(plan: RunPlan, record: ProcessRecord, worker: int, overlay: FileOverlay) -> None:
    python_hooks.install(overlay)
    if plan.num_workers:
        # Importing the package skips this for its own `-m` commands.
        common_seed.begin(os.environ)
    os.environ.update(apparent_cluster.variables(plan, roles.role_of(os.environ)))
    # Imported only now: Keras writes its configuration file when it is imported.
    import tensorflow as tf

    from tf_syncdist.verification.files import native_hooks
    from tf_syncdist.verification.script import seeding, stand_ins
    from tf_syncdist.verification.script.interception import FitInterceptor

    native_hooks.install(overlay)
    # Its rounding errors on a GPU are about as large as the tolerance.
    tf.config.experimental.enable_tensor_float_32_execution(False)
    interceptor = FitInterceptor(plan, record, plan.process_folder(worker))
    if plan.num_workers:
        # A new strategy patches `fit`, and that patch must see the replayed input.
        stand_ins.install_for_worker(plan.num_workers, on_created=interceptor.install)
    else:
        stand_ins.install_for_plain_keras()
    interceptor.install()
    if plan.is_reference:
        # The other runs stop where this one does.
        interceptor.stop_other_training()
    imports.install(overlay)
    seeding.begin_script(worker)


def _advice(
    error: BaseException, plan: RunPlan, record: ProcessRecord, overlay: FileOverlay
) -> str:
    if input_advice(summary_of(error)):
        return "Under `verify`, a script has no standard input. Remove `breakpoint()` or `input()`."
    if plan.num_workers:
        # The reference run has passed this point under the same restrictions.
        advice = file_race_advice(summary_of(error))
        return advice and f"In a job, {advice}."
    has_shortened_fit = bool(record.fits) and not record.fits[-1].problem
    return side_effects.explain(error, overlay, has_shortened_fit)


def _line_of(error: BaseException) -> str:
    """Returns the innermost line of the main script in the traceback, as an appended line."""
    lines = [
        f"\nRaised at {os.path.basename(frame.f_code.co_filename)}:{line}."
        for frame, line in traceback.walk_tb(error.__traceback__)
        if frame.f_code.co_filename != __file__ and frame.f_globals.get("__name__") == "__main__"
    ]
    return lines[-1] if lines else ""


def _run(command: Sequence[str]) -> None:
    """Runs a script or a module as the interpreter would."""
    if command[0] == "-m":
        sys.argv = list(command[1:])
        runpy.run_module(command[1], run_name="__main__", alter_sys=True)
        return
    sys.argv = list(command)
    if not sys.flags.safe_path:
        sys.path[0] = os.path.dirname(os.path.realpath(command[0]))
    runpy.run_path(os.path.abspath(command[0]), run_name="__main__")


if __name__ == "__main__":
    main(RunPlan.decode(sys.argv[1]), sys.argv[2:])
