"""Decides whether a job with failed tasks has nevertheless finished its training. No I/O."""

import shlex
import signal
from collections.abc import Sequence

from tf_syncdist.cluster.departures import Departure
from tf_syncdist.cluster.launcher.task import Place, Task


def fatal_failures(failed: Sequence[Task], tasks: Sequence[Task]) -> list[Task]:
    """Returns the tasks in `failed` whose failure the job did not survive, in the same order.

    The job survived a failure if other workers trained on afterwards and exited with 0, one of
    them as the chief. A failure after the last step is fatal, because the worker may have been
    saving the model. So are a `sys.exit` in `fit`, and an error or refusal that left examples out.
    """
    departures = finishers(tasks)
    return [
        task
        for task in failed
        if not _was_survived(task, departures)
        or (task.departure and task.departure.exit_of == task.index)
        or (task.has_program_error and _was_missed(task, tasks))
    ]


def finishers(tasks: Sequence[Task]) -> list[Departure]:
    """Returns the exit records of the workers that trained and then exited with 0 on their own."""
    return [
        task.departure
        for task in tasks
        if task.returncode == 0 and not task.signalled and task.departure and task.departure.step
    ]


def has_chief_finished(tasks: Sequence[Task]) -> bool:
    return any(departure.is_chief for departure in finishers(tasks))


def lacks_chief(tasks: Sequence[Task]) -> bool:
    """Returns whether workers have finished their scripts, but none of them as the chief."""
    return bool(finishers(tasks)) and not has_chief_finished(tasks)


def chiefs_by_host(workers: Sequence[Task]) -> list[Task]:
    """Returns one worker for each host that has had a chief, starting with the last chief."""
    indices = {0}.union(*(task.chiefs for task in workers))
    chiefs = [task for task in workers if task.index in indices or task.last_departure.is_chief]
    chiefs.sort(
        key=lambda task: (has_chief_finished([task]), task.last_departure.step, -task.index)
    )
    last_on = {task.place: task for task in chiefs}
    return [task for task in reversed(chiefs) if last_on[task.place] is task]


def hosts_to_give_up(tasks: Sequence[Task], is_stopping: bool) -> set[Place]:
    """Returns the hosts that are down, once the job has finished or the others have saved."""
    hosts = {task.place for task in tasks if task.place is not None}
    down = {host for host in hosts if host.is_down}
    is_saving = any(t.task_type == "worker" and t.running and t.place not in down for t in tasks)
    is_over = has_chief_finished(tasks) or (is_stopping and not is_saving)
    # If all hosts are down, the launcher may have lost its own network.
    return down if is_over and down != hosts else set()


def late_restarts(workers: Sequence[Task]) -> list[Task]:
    """Returns the workers that are being restarted although the job has finished."""
    departures = finishers(workers)
    absent = {address for one in departures if one.is_chief for address in one.absent}
    remaining = [task for task in workers if task.goes_on and not task.is_abandoned]
    are_late = all(
        not task.running or (task.restarts and task.address in absent) for task in remaining
    )
    if departures and are_late:
        return remaining
    return [task for task in remaining if task.lost] if has_chief_finished(workers) else []


def futile_restarts(workers: Sequence[Task]) -> list[Task]:
    """Returns the restarts that cannot succeed, because a new job needs a failed worker."""
    remaining = [task for task in workers if task.goes_on and not task.is_abandoned]
    departures = [task.last_departure for task in workers]
    has_gap = any(task.failed and not task.goes_on for task in workers)
    if not (has_gap and any(one.needs_all_workers for one in departures)):
        return []
    # If all workers have left together, a restarted one has had no peer to restore from.
    steps = [0 if one.has_finished else one.step for one in departures]
    have_left_together = 0 < min(steps) >= max(steps) - 1
    return remaining if have_left_together or not any(task.is_up for task in remaining) else []


def _was_survived(task: Task, departures: Sequence[Departure]) -> bool:
    if not any(departure.is_chief for departure in departures):
        return False
    if task.lost and any(task.address in departure.finished for departure in departures):
        return True
    if task.departure and task.departure.step:
        is_early = task.departure.step < max(departure.step for departure in departures)
        # A failing `sys.exit` outside of `fit` looks like the script's end, and cuts the job short.
        return is_early and not task.departure.has_finished
    return not any(task.address in departure.final_members for departure in departures)


def _was_missed(task: Task, tasks: Sequence[Task]) -> bool:
    """Returns whether the absence of `task` has left examples out, or may have without a count."""
    known = [one.missed_workers for one in finishers(tasks) if one.missed_workers is not None]
    return task.task_type == "worker" and (not known or any(task.index in one for one in known))


def _left_at(task: Task, departures: Sequence[Departure]) -> int:
    seen_at = max(departure.left_at.get(task.address, 0) for departure in departures)
    return (task.departure and task.departure.step) or seen_at


def left_out(failed: Sequence[Task], tasks: Sequence[Task]) -> str:
    """Names the tasks in `failed` whose examples a finished job has lost; "" if there are none."""
    departures, absences = finishers(tasks), []
    steps = max((departure.step for departure in departures), default=0)
    for task in failed:
        if _was_survived(task, departures) and _was_missed(task, tasks):
            step = min(_left_at(task, departures), steps)
            absences.append(f"{task.name} after step {step}" if step else task.name)
    return f"Training continued to step {steps} without {', '.join(absences)}" if absences else ""


def consequences(failed: Sequence[Task], tasks: Sequence[Task]) -> list[str]:
    """Returns sentences on what a job has left out, and on what it has saved despite failures."""
    missing = left_out(failed, tasks)
    counts = max((departure.left_out for departure in finishers(tasks)), key=len, default=[])
    count = "; then it ".join(counts)
    paths = dict.fromkeys(path for task in tasks if task.departure for path in task.departure.saved)
    saved = f"Saved: {shlex.join(paths)}" if paths else "No model was saved through Keras"
    if missing:
        return [f"{missing}, and {count}" if count else missing, saved]
    sentences = [f"Training has {count}"] if count else []
    return [*sentences, saved] if failed and paths else sentences


def success_notes(workers: Sequence[Task]) -> list[str]:
    """Returns what the user must know about a job whose status is 0."""
    exits = {task.departure.exit_of for task in workers if task.departure}
    names = [task.name for task in workers if task.index in exits]
    notes = [f"Training was ended by `sys.exit` on {', '.join(names)}"] if names else []
    if restarted := [task.name for task in workers if task.was_restarted_after_error]:
        notes.append(
            f"An error of the program has ended an earlier process of {', '.join(restarted)}. The "
            "restart may have skipped the failing code, so check that error in the log"
        )
    if ends_with_nan(workers):
        notes.append(
            "Training has ended with NaN in the model's weights. Check the input for missing "
            "values, and try a lower learning rate"
        )
    return notes


def ends_with_nan(tasks: Sequence[Task]) -> bool:
    """Returns whether a worker has finished its script with NaN in the last trained model."""
    return any(task.returncode == 0 and task.departure and task.departure.has_nan for task in tasks)


def was_training(tasks: Sequence[Task]) -> bool:
    """Returns whether a worker is known to have completed steps before it failed."""
    return any(task.failed and task.departure and task.departure.step for task in tasks)


def killed_workers(failed: Sequence[Task]) -> list[Task]:
    """Returns the workers in `failed` that were killed, preempted or lost with their host."""
    # A preempted worker saves a checkpoint, and then exits with the shell's code for SIGTERM.
    codes = (-signal.SIGKILL, -signal.SIGTERM, 128 + signal.SIGTERM)
    workers = (task for task in failed if task.task_type == "worker")
    return [task for task in workers if task.lost or task.returncode in codes]


def survival_summary(failed: Sequence[Task], tasks: Sequence[Task]) -> str:
    """Returns the last line of a job that finished without the tasks in `failed`."""
    if not failed:
        return "job finished"
    workers = [task for task in tasks if task.task_type == "worker" and task.returncode is not None]
    finished = sum(task.returncode == 0 for task in workers)
    causes = "; ".join(task.describe_end() for task in failed)
    return (
        f"job finished with {finished} of {len(workers)} workers, which completed training after "
        f"these failures: {causes}"
    )
