"""Describes a running job for `tf-syncdist status`, from its tasks and /status.json."""

import contextlib
import http.client
import json
import urllib.parse
from collections.abc import Iterator, Mapping
from typing import Any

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
    training = status.get("training")
    progress = [*_describe_position(training)] if training else []
    if status.get("has_rounds"):
        progress = progress or [f"{status['rounds']} steps"]
        progress.append(f"{status['rounds_per_second']:.3g} steps per second")
    if progress:
        yield f"progress: {', '.join(progress)}"
    if training and training["logs"]:
        logs = (f"{name} {float(value):.4g}" for name, value in sorted(training["logs"].items()))
        yield f"metrics: {', '.join(logs)}"
    if (age := status.get("checkpoint", {}).get("age_seconds")) is not None:
        yield f"checkpoint: saved {_duration(age)} ago"
    yield f"training: {verdict['text']} {verdict.get('detail', '')}".rstrip()


def _describe_position(training: Mapping[str, Any]) -> Iterator[str]:
    yield f"epoch {training['epoch'] + 1} of {training['epochs']}"
    yield f"step {training['step']} of {training.get('steps', 'an unknown number')}"
    if training.get("remaining_seconds"):
        yield f"about {_duration(training['remaining_seconds'])} left"


def _duration(seconds: float) -> str:
    if seconds < 100:
        return f"{seconds:.0f} s"
    return f"{seconds / 60:.0f} min" if seconds < 6000 else f"{seconds / 3600:.1f} h"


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
