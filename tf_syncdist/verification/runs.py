"""Executes the runs of a verification one after another, each through the launcher."""

import contextlib
import dataclasses
import os
import re
import shutil
import time
from collections.abc import Callable, Sequence

from tf_syncdist.cluster import roles
from tf_syncdist.cluster.run_function.launcher_process import run_launcher
from tf_syncdist.verification.comparison import findings, verdicts
from tf_syncdist.verification.comparison.findings import Findings, ScriptRun
from tf_syncdist.verification.comparison.records import ProcessRecord
from tf_syncdist.verification.plans import RunPlan

_SCRIPT_MAIN = "tf_syncdist.verification.script.main"
_GRACE_SECONDS = 5.0
_QUOTED_LINES = 11


def verify(
    command: Sequence[str],
    plan: RunPlan,
    num_workers: int,
    timeout: float,
    say: Callable[[str], None],
) -> Findings:
    """Runs a script in plain Keras, on workers, and in plain Keras with rounding errors.

    The last run measures how far rounding alone moves the model, and is repeated if a small
    difference remains.

    Args:
        command: The script, or `-m` and a module, followed by its arguments.
        plan: The plan of the reference run.
        num_workers: The number of workers.
        timeout: The time limit of each run, in seconds.
        say: Shows the progress.
    """

    def run(place: str, plan: RunPlan) -> ScriptRun:
        say(f"Running the script {place} ...")
        return _execute(command, plan, place, timeout)

    plan = dataclasses.replace(plan, apparent_workers=num_workers)
    plain = run("in plain Keras", plan)
    while (adapted := _adapted(plan, plain.processes[0])) != plan:
        say("The script has failed, and may expect another kind of cluster.")
        for folder in (plan.run_folder, plan.fit_folder(0).parent):
            shutil.rmtree(folder, ignore_errors=True)
        plan = adapted
        plain = run("in plain Keras", plan)
    references = plain.processes[0].fits
    usable = [fit.number for fit in references if not verdicts.why_unusable(fit)]
    if not usable:
        return findings.collect(plain, None, [])
    if plain.interruption:
        plan = dataclasses.replace(plan, last_fit=usable[-1])
    on_workers = dataclasses.replace(plan, name="workers", num_workers=num_workers)
    job = run(f"on {num_workers} workers", on_workers)
    controls: list[ScriptRun] = []
    compared = [n for n in usable if any(not fit.problem for fit in job.fits(n))]
    for nudge, errors in ((1, "rounding errors"), (-1, "the opposite rounding errors")):
        if not compared:
            break
        nudged = dataclasses.replace(
            plan, name=f"rounding_{len(controls) + 1}", nudge=nudge, last_fit=compared[-1]
        )
        controls.append(run(f"in plain Keras with {errors}", nudged))
        found = findings.collect(plain, job, controls)
        compared = [fit.reference.number for fit in found.fits if fit.verdict.may_be_rounding]
    return findings.collect(plain, job, controls)


def _adapted(plan: RunPlan, reference: ProcessRecord) -> RunPlan:
    """Returns a plan that may avoid the reference's error. Each field changes at most once."""
    missing_task = re.match(r"KeyError: '(chief|master)'", reference.error)
    if missing_task and plan.chief_type == "worker":
        return dataclasses.replace(plan, chief_type=missing_task[1])
    if "SLURM_" in reference.error:
        return dataclasses.replace(plan, has_slurm_variables=True)
    if reference.error and any(fit.problem for fit in reference.fits[-1:]):
        # A model may be built for one worker's part of the batch, as a stateful RNN must be.
        return dataclasses.replace(plan, apparent_workers=1)
    return plan


def _execute(command: Sequence[str], plan: RunPlan, place: str, timeout: float) -> ScriptRun:
    processes = max(plan.num_workers, 1)
    plan.run_folder.mkdir()
    flags = [f"--num_workers={processes}", "--stop_on_failure", "--status_port=0"]
    flags.append(f"--grace_seconds={_GRACE_SECONDS}")
    deadline, has_expired = time.monotonic() + timeout, False

    def should_stop() -> bool:
        nonlocal has_expired
        has_expired = time.monotonic() > deadline
        return has_expired

    with (
        (plan.run_folder / "output.log").open("w", encoding="utf-8") as log,
        contextlib.redirect_stdout(log),
        contextlib.redirect_stderr(log),
    ):
        arguments = [*flags, "-m", _SCRIPT_MAIN, plan.encode(), *command]
        ended = run_launcher(arguments, _environment(plan), _GRACE_SECONDS, should_stop)
    records = [ProcessRecord.load(plan.process_folder(worker)) for worker in range(processes)]
    output = "\n".join(ended.stderr.splitlines()[-_QUOTED_LINES:]) if ended.status else ""
    return ScriptRun(place, records, timeout if has_expired else None, output)


def _environment(plan: RunPlan) -> dict[str, str]:
    temporary = plan.run_folder / "tmp"
    temporary.mkdir()
    # The runs are local jobs of their own, also in a shell that is set up for a real one.
    inherited = {
        name: value
        for name, value in os.environ.items()
        if name != roles.JOIN_VARIABLE and not name.startswith("TF_SYNCDIST_TLS_")
    }
    return {
        **inherited,
        # A script cannot choose the backend, because Keras is imported before it.
        "KERAS_BACKEND": "tensorflow",
        # With a window, `plt.show()` would wait for the user in every run.
        "MPLBACKEND": "Agg",
        "PYTHONDONTWRITEBYTECODE": "1",
        "TMPDIR": str(temporary),
    }
