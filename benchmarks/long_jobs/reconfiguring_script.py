"""Trains with PyTorch's reconfigurable process group, which survives a loss without a restart.

PyTorch leaves the membership to the script. Here, host 0 decides it in a store, and sends its
training state to each new group. The API is experimental, and so has private names.
"""

import contextlib
import datetime
import json
import os
import time

import torch
from torch import distributed

from benchmarks.long_jobs.job_files import Job, parse_arguments
from benchmarks.long_jobs.torch_training import STEP_TIMEOUT, Training

_START_TIMEOUT = datetime.timedelta(minutes=5)
# The survivors fail in the same all-reduce, and so register at almost the same time.
_LAST_CALL_SECONDS, _POLL_SECONDS = 0.25, 0.01


class _Membership:
    """Forms numbered groups. A worker registers its handle for the next one."""

    def __init__(self, job: Job, host: int) -> None:
        self._host, self._hosts = host, range(len(job.scenario.batch_seconds))
        address, _, port = json.loads(os.environ["TF_CONFIG"])["cluster"]["worker"][0].partition(
            ":"
        )
        self._store = distributed.TCPStore(
            address, int(port), is_master=host == 0, timeout=_START_TIMEOUT, wait_for_workers=False
        )
        distributed.init_process_group(
            "gloo",
            store=self._store,
            rank=host,
            world_size=len(self._hosts),
            timeout=STEP_TIMEOUT,
            enable_reconfigure=True,
        )
        self._next = self._store.add("groups", 0)

    def has_waiting_worker(self) -> bool:
        return self._host == 0 and bool(self._registered())

    def regroup(self) -> None:
        own, handles = distributed._get_reconfigure_handle(), []
        while own not in handles:
            self._store.set(f"{self._next}/{self._host}", own)
            if self._host == 0:
                self._close_group()
            handles = json.loads(self._store.get(f"{self._next}/members"))
            self._next += 1
        distributed._reconfigure(self._next, handles).wait()

    def _close_group(self) -> None:
        seconds = _LAST_CALL_SECONDS if self._next else _START_TIMEOUT.total_seconds()
        deadline = time.monotonic() + seconds
        while len(self._registered()) < len(self._hosts) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        handles = [self._store.get(key).decode() for key in self._registered()]
        self._store.add("groups", 1)
        self._store.set(f"{self._next}/members", json.dumps(handles))

    def _registered(self) -> list[str]:
        keys = (f"{self._next}/{host}" for host in self._hosts)
        return [key for key in keys if self._store.check([key])]


def _train_in_group(training: Training, membership: _Membership) -> None:
    """Returns at the end of the training, or if a worker waits for the next group."""
    state = [training.state()]
    distributed.broadcast_object_list(state, group_src=0)
    training.restore(state[0])
    must_regroup = False
    while not (training.is_finished or must_regroup):
        training.backward(training.model)
        gradients = [parameter.grad for parameter in training.model.parameters()]
        request = torch.tensor([float(membership.has_waiting_worker())])
        flat = torch.cat([*map(torch.flatten, gradients), request])
        distributed.all_reduce(flat)
        *sums, request = flat.split([*map(torch.numel, gradients), 1])
        for gradient, total in zip(gradients, sums, strict=True):
            gradient.copy_(total.view_as(gradient) / distributed.get_world_size())
        training.update()
        must_regroup = bool(request)


def main(job: Job, host: int) -> None:
    training, membership = Training(job, host), _Membership(job, host)
    while not training.is_finished:
        membership.regroup()
        # Gloo raises this for a lost host. The next group computes the step again.
        with contextlib.suppress(RuntimeError):
            _train_in_group(training, membership)
    if host == 0:
        training.evaluate_and_save()


if __name__ == "__main__":
    main(*parse_arguments())
