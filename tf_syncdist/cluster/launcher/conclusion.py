"""Explains how a job has ended, and returns the launcher's exit status with a summary."""

from collections.abc import Sequence
from pathlib import PurePath

from tf_syncdist.cluster.launcher import remedies, verdict
from tf_syncdist.cluster.launcher.relay import Relay
from tf_syncdist.cluster.launcher.task import Task, signal_name
from tf_syncdist.cluster.launcher.tracebacks import origin_of


def of_stopped_job(relay: Relay, tasks: Sequence[Task], signum: int) -> tuple[int, str]:
    summary = f"job was stopped by {signal_name(signum)}"
    if lost := [t.name for t in tasks if t.signalled and t.lost and not t.is_unreachable]:
        summary += (
            f", but {', '.join(lost)} could not be reached, and may run until "
            "--host_timeout_seconds has passed"
        )
    if writers := [task for task in tasks if task.last_departure.checkpoint]:
        writer = max(writers, key=_checkpoint_order)
        saved, host = writer.last_departure, f" on {writer.place.name}" if writer.place else ""
        summary += f". Latest checkpoint: {saved.checkpoint}{host} ({saved.checkpoint_position})"
    relay.say(summary)
    return 128 + signum, summary


def _checkpoint_order(task: Task) -> tuple[int, str]:
    """Orders checkpoints from old to new. Their names only do that within one `fit`."""
    return task.last_departure.step, PurePath(task.last_departure.checkpoint).name


def of_ended_job(
    relay: Relay, tasks: Sequence[Task], failed: Sequence[Task], fatal: Sequence[Task]
) -> tuple[int, str]:
    """`failed` has the tasks that failed permanently, and `fatal` those that fail the job."""
    workers = [task for task in tasks if task.task_type == "worker"]
    notes = verdict.success_notes(workers)
    consequences = verdict.consequences(failed, tasks)
    if not (failed or notes or consequences):
        return 0, "job finished successfully"
    _suggest_remedies(relay, failed, len(workers))
    if not fatal:
        summary = ". ".join([verdict.survival_summary(failed, tasks), *notes, *consequences])
        relay.say(summary)
        return 0, summary
    # Later failures are often only a consequence of the first one.
    first = fatal[0]
    # But a worker that reports another's error can exit sooner than that worker.
    origin = origin_of(relay.error_of(first.name))
    first = next((task for task in failed if task.name == origin), first)
    killed = verdict.killed_workers(failed)
    if verdict.lacks_chief(tasks):
        relay.say(
            "no chief has run the script to its end, so files may be missing. If the script "
            "has raised an error, fix that first. Run the same command again; with "
            "`BackupAndRestore`, completed `fit` calls are not repeated"
        )
    elif first in killed and verdict.was_training(tasks):
        relay.say(
            f"{len(killed)} worker(s) were killed, preempted or lost. Run the same command "
            "again; with `BackupAndRestore`, training resumes from the last backup"
        )
    summary = ". ".join([f"job failed: {first.describe_end()}", *consequences])
    relay.say(summary, quoted=first.name)
    code = first.returncode or 0
    status = code if code >= 0 else 128 - code
    return status, f"{summary}\n{relay.error_of(first.name)}".rstrip()


def _suggest_remedies(relay: Relay, failed: Sequence[Task], num_workers: int) -> None:
    by_task = {task: relay.error_of(task.name) for task in failed}
    errors = "\n".join(by_task.values())
    lacking = (task.place for task, error in by_task.items() if remedies.is_missing_file(error))
    if hosts := sorted({host.name for host in lacking if host and not host.is_local}):
        relay.say(remedies.missing_file_advice(hosts))
    elif num_workers > 1 and (advice := remedies.file_race_advice(errors)):
        relay.say(f"a worker failed on a file: {advice}")
    if advice := remedies.cluster_advice(errors):
        relay.say(advice)
    # A task with a terminal raises the same errors if the user quits.
    without_input = (error for task, error in by_task.items() if not relay.has_input(task.name))
    if advice := remedies.input_advice("\n".join(without_input)):
        relay.say(advice)
