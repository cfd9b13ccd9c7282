"""HTTP endpoints of an aggregator: the dashboard, /status.json, /metrics and /healthz."""

import base64
import collections
import hashlib
import importlib.resources
import json
import threading
import time
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.server import AggregatorServer
from tf_syncdist.aggregation.watched_job import JobView, view_of
from tf_syncdist.cluster.job_secrets import link_key
from tf_syncdist.cluster.ports import HOST
from tf_syncdist.simulation.speed_verdict import SpeedVerdict, verdict_of
from tf_syncdist.status import summary
from tf_syncdist.status.server import Answer, Page, StatusServer
from tf_syncdist.status.summary import Alternative, alternatives
from tf_syncdist.transport.wire.call_guard import Refusals
from tf_syncdist.transport.wire.credentials import Credentials


def answer(status: Mapping[str, Any]) -> Answer:
    """Converts the contents of /status.json to the OpenMetrics response of /metrics."""
    try:
        from prometheus_client import core
        from prometheus_client.openmetrics import exposition
    except ImportError:
        text = (
            "/metrics requires the package prometheus-client. Install it on the aggregator's host: "
            "pip install prometheus-client\n"
        )
        return Answer(text.encode(), status=501)
    registry = types.SimpleNamespace(collect=lambda: _metrics(status, core))
    return Answer(exposition.generate_latest(registry), exposition.CONTENT_TYPE_LATEST)


def _metrics(status: Mapping[str, Any], core: types.ModuleType) -> Iterator[Any]:
    counter, gauge = core.CounterMetricFamily, core.GaugeMetricFamily

    def metric(kind: type, name: str, text: str, values: Mapping[Any, float], *labels: str) -> Any:
        """Builds a metric family from `values`, which maps tuples of label values to samples."""
        family = kind(f"tf_syncdist_{name}", text, labels=labels)
        for key, value in values.items():
            family.add_metric(key, value)
        return family

    refused = {(reason,): count for reason, count in status["refused"].items()}
    yield metric(counter, "refused", "Calls, messages and requests refused.", refused, "reason")
    workers = {str(worker["worker"]): worker for worker in status["workers"]}
    if not workers:
        return
    yield metric(counter, "rounds", "Completed global steps.", {(): status["rounds"]})
    size = "Size of the gradients and models received."
    yield metric(counter, "received_bytes", size, {(): status["received_bytes"]})
    yield metric(gauge, "epoch", "The epoch in progress, from 0.", {(): status["epoch"]})
    training, checkpoint = status["training"] or {}, status["checkpoint"]
    for name, text, value in (
        ("epochs", "The epoch at which training ends.", training.get("epochs")),
        ("epoch_step", "Completed steps of the epoch.", training.get("step")),
        ("epoch_steps", "The length of an epoch.", training.get("steps")),
        ("remaining_seconds", "Estimated remaining time.", training.get("remaining_seconds")),
        ("checkpoint_age_seconds", "Age of the last good checkpoint.", checkpoint["age_seconds"]),
        ("checkpoint_failures", "Workers whose last write failed.", len(checkpoint["errors"])),
    ):
        yield metric(gauge, name, text, {} if value is None else {(): value})
    logs = {(name,): float(value) for name, value in training.get("logs", {}).items()}
    yield metric(gauge, "training_metric", "The latest loss and metrics.", logs, "name")
    used = status["last_rounds"]["contributions"]
    last = {(): used[-1]} if used else {}
    yield metric(gauge, "contributions", "Gradients used in the last round.", last)
    # The report counts missed rounds as replayed too; the metric's outcomes are disjoint.
    outcomes = {
        (name, outcome): worker[outcome] - (worker["missed"] if outcome == "replayed" else 0)
        for name, worker in workers.items()
        for outcome in ("contributed", "late", "replayed", "missed")
    }
    became = "Rounds per worker, by outcome."
    yield metric(counter, "worker_rounds", became, outcomes, "worker", "outcome")
    here = {(name,): worker["place"] == "here" for name, worker in workers.items()}
    yield metric(gauge, "worker_here", "1 if the worker is active.", here, "worker")
    delays = {
        (name,): worker["delay_milliseconds"] / 1000
        for name, worker in workers.items()
        if worker["delay_milliseconds"] is not None
    }
    for name, text in (
        ("step", "Total step time of the worker, including the wait for input."),
        ("input", "Total time that the worker has waited for input."),
    ):
        seconds = {(worker,): row[f"{name}_seconds"] for worker, row in workers.items()}
        yield metric(counter, f"worker_{name}_seconds", text, seconds, "worker")
    behind = "Median arrival delay behind the first worker, over recent rounds."
    yield metric(gauge, "worker_delay_seconds", behind, delays, "worker")


_MOST_EVENTS = 200

# How long the status is cached, so that the cost does not grow with the number of clients.
_LEAST_SECONDS = 0.5
# Simulations compete with the aggregator's threads, so they are limited to 1/50 of the time.
_SIMULATION_SECONDS = 2.0
_SHARE = 50.0


class Events:
    """A log callback that forwards each line and keeps the most recent ones for the status page."""

    def __init__(self, on_event: Callable[[str], None]) -> None:
        self._on_event = on_event
        self.last: collections.deque[dict[str, Any]] = collections.deque(maxlen=_MOST_EVENTS)

    def __call__(self, text: str) -> None:
        self.last.append({"time": time.time(), "text": text})
        self._on_event(text)


class JobPage:
    """Computes the status of an aggregator's job on demand, and caches it briefly."""

    def __init__(self, aggregator: AggregatorServer, events: Events) -> None:
        self._aggregator = aggregator
        self._events = events
        self._lock = threading.Lock()
        self._status: dict[str, Any] = {}
        self._looked_at = 0.0
        self._received: collections.deque[tuple[float, int]] = collections.deque(maxlen=20)
        self._alternatives: list[Alternative] = []
        self._verdict: SpeedVerdict | None = None
        self._simulate_at = 0.0

    def status(self) -> dict[str, Any]:
        """Returns the contents of /status.json."""
        with self._lock:
            now = time.monotonic()
            if not self._status or now - self._looked_at >= _LEAST_SECONDS:
                self._status = self._look()
                self._looked_at = now
            return self._status

    def _look(self) -> dict[str, Any]:
        job = self._aggregator.job
        if job is None:
            nobody = {
                "level": "waiting",
                "text": "No worker has connected to this aggregator yet.",
                "detail": "If it was restarted, the job may be running on another aggregator. "
                "A job with one worker uses none.",
            }
            status: dict[str, Any] = {"time": time.time(), "verdict": nobody, "workers": []}
        else:
            view = view_of(job)
            if view.shard == 0:
                self._simulate(job, view)
            reply = job.report()
            status = summary.summarize(view, reply, self._alternatives, time.time(), self._verdict)
            status["received_bytes"] = view.received_bytes
            status["received_bytes_per_second"] = self._bytes_per_second(view)
        status["refused"] = self._aggregator.refusals.counts()
        status["events"] = list(self._events.last.copy())[::-1]
        return status

    def _simulate(self, job: Job, view: JobView) -> None:
        began = time.monotonic()
        if began >= self._simulate_at:
            reply = job.report(with_updates=True)
            self._alternatives, self._verdict = alternatives(reply, view.records), verdict_of(reply)
            ended = time.monotonic()
            pause = _SIMULATION_SECONDS if self._alternatives else 0.0
            self._simulate_at = ended + max(pause, _SHARE * (ended - began))

    def _bytes_per_second(self, view: JobView) -> float | None:
        """Returns the receive rate over up to 30 s, or `None` without an earlier sample."""
        looks = self._received
        looks.append((view.now, view.received_bytes))
        while view.now - looks[0][0] > 30 or view.received_bytes < looks[0][1]:
            looks.popleft()
        seconds = view.now - looks[0][0]
        return (view.received_bytes - looks[0][1]) / seconds if seconds else None


def serve(
    aggregator: AggregatorServer, events: Events, host: str, port: int, credentials: Credentials
) -> str:
    """Serves the status page in the background until the process exits; returns its URL."""
    page = JobPage(aggregator, events)
    shown = html()

    def health() -> Answer:
        if aggregator.is_serving:
            return Answer(b"ok\n")
        return Answer(b"the aggregator has ended\n", status=503)

    def status() -> Answer:
        return Answer(json.dumps(page.status()).encode(), "application/json")

    pages = {
        "/": Page(lambda: shown),
        "/status.json": Page(status),
        "/metrics": Page(lambda: answer(page.status())),
        "/healthz": Page(health, is_open=True),
    }
    return StatusServer(host, port, credentials, pages, aggregator.refusals, link_key()).url


def serve_for_another_machine(
    port: int, token: str, key: str, ask: Callable[[str], tuple[str, str, int]]
) -> str:
    """Serves a remote job's status page on localhost; returns its URL.

    Args:
        port: Local port to listen on.
        token: The job's token.
        key: The key of the returned link; see `StatusServer`.
        ask: Fetches a path from the remote job; returns the body, content type and HTTP status.
    """

    def page(path: str) -> Page:
        def answer() -> Answer:
            text, content_type, status = ask(path)
            return Answer(text.encode(), content_type, status)

        return Page(answer, is_open=path == "/healthz")

    shown = html()
    pages = {path: page(path) for path in ("/status.json", "/metrics", "/healthz")}
    pages["/"] = Page(lambda: shown)
    refusals = Refusals(lambda _: None)
    return StatusServer(HOST, port, Credentials(token=token), pages, refusals, key).url


def html() -> Answer:
    body = importlib.resources.files(__package__).joinpath("page.html").read_bytes()
    script = body.partition(b"<script>")[2].partition(b"</script>")[0]
    digest = base64.b64encode(hashlib.sha256(script).digest()).decode()
    policy = (
        f"default-src 'none'; connect-src 'self'; img-src data:; style-src 'unsafe-inline'; "
        f"script-src 'sha256-{digest}'; frame-ancestors 'none'; base-uri 'none'"
    )
    return Answer(body, "text/html; charset=utf-8", headers={"Content-Security-Policy": policy})
