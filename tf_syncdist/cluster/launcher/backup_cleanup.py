"""Builds the tasks that delete a job's backups, or set them aside; see `result_list.py`. No I/O."""

from collections.abc import Sequence

from tf_syncdist.cluster import result_list
from tf_syncdist.cluster.departures import Departure, Ending
from tf_syncdist.cluster.launcher import verdict
from tf_syncdist.cluster.launcher.task import Task
from tf_syncdist.cluster.service_process import program


def action_for(status: int | None, workers: Sequence[Task]) -> str | None:
    """Returns the argument of the cleanup tasks; `None` if they have nothing to do.

    Args:
        status: The launcher's exit status; `None` if a signal has stopped the job.
        workers: The workers, all of which have ended.
    """
    if status is not None and (action := _final_action(status, workers)):
        return action
    chiefs = [one for one in map(_departure, workers) if one.is_chief]
    has_set_aside = any(chief.ending not in (None, Ending.INTERRUPTED) for chief in chiefs)
    return result_list.KEEP if has_set_aside else None


def _final_action(status: int, workers: Sequence[Task]) -> str | None:
    """Returns `None` if the next run must resume the job."""
    if status == 0:
        chiefs = [_departure(t) for t in workers if t.returncode == 0 and _departure(t).is_chief]
        has_finished = any(chief.ending not in (None, Ending.INTERRUPTED) for chief in chiefs)
        return result_list.DELETE if has_finished else None
    if verdict.left_out([task for task in workers if task.failed], workers):
        # The next run must not take a result that lacks examples for its own.
        return result_list.SET_ASIDE if any(_departure(task).ending for task in workers) else None
    return None


def tasks_for(action: str, workers: Sequence[Task]) -> list[Task]:
    """Returns a cleanup task for each host that has run a worker and is still connected."""
    by_host = {t.place: t for t in reversed(workers) if t.returncode is not None and not t.lost}
    tasks = []
    for worker in by_host.values():
        run = program if worker.place is None else worker.place.program
        command = [*run(result_list.CLEANUP_MODULE), action]
        env = {name: value for name, value in worker.env.items() if name != "TF_CONFIG"}
        tasks.append(Task("cleanup", worker.index, command, env, 0, place=worker.place))
    return tasks


def _departure(task: Task) -> Departure:
    return task.departure or Departure()
