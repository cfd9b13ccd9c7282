"""Describes a running job for `tf-syncdist status`, from its tasks and /status.json."""

import contextlib
import http.client
import json
import urllib.parse
from collections.abc import Iterator

from tf_syncdist.cluster.launcher.job_observer import RunningJob
from tf_syncdist.cluster.launcher.task import Task

_FETCH_SECONDS = 5.0


def describe(job: RunningJob) -> Iterator[str]:
    # No aggregator may be serving yet.
    with contextlib.suppress(OSError, ValueError, http.client.HTTPException):
        if job.fetch is not None:
            yield from _describe_training(job.fetch("/status.json")[0])
        elif job.link:
            yield from _describe_training(_fetch_local_status(job.link))
    if job.link:
        yield f"dashboard: {job.link}"
    for task in list(job.tasks):
        yield f"{_describe_task(task)} (host {task.host}, restarts: {task.restarts})"


def _describe_training(text: str) -> Iterator[str]:
    status = json.loads(text)
    verdict = status["verdict"]
    if status.get("has_rounds"):
        yield f"progress: {status['rounds']} steps, {status['rounds_per_second']:.3g} per second"
    yield f"training: {verdict['text']} {verdict.get('detail', '')}".rstrip()


def _describe_task(task: Task) -> str:
    if task.running:
        return f"{task.name} is {'stopping' if task.signalled else 'running'}"
    if task.returncode is None:
        return f"{task.name} has not been started"
    ending = task.describe_end() if task.failed else f"{task.name} has ended"
    return ending if task.restart_at is None else f"{ending}, and will be restarted"


def _fetch_local_status(link: str) -> str:
    # Not the token, because another account may have taken the port.
    url = urllib.parse.urlsplit(link)
    connection = http.client.HTTPConnection(url.netloc, timeout=_FETCH_SECONDS)
    with contextlib.closing(connection):
        connection.request("GET", f"{url.path}status.json")
        return connection.getresponse().read().decode()
