"""Trains like `keras_job.py` with PyTorch DDP."""

import datetime
import itertools
from collections.abc import Callable
from pathlib import Path

import torch
from torch import distributed, nn

from benchmarks.stragglers.hosts import trials

_TIMEOUT = datetime.timedelta(seconds=240)


def train(index: int, stop: Path, on_step: Callable[[int], None]) -> None:
    torch.set_num_threads(1)
    store = stop.with_suffix(".store").as_uri()
    distributed.init_process_group("gloo", store, _TIMEOUT, trials.WORKERS, index)
    layers = nn.Sequential(nn.Linear(trials.WIDTH, trials.WIDTH), nn.Linear(trials.WIDTH, 1))
    model = nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.SGD(model.parameters(), 1e-5)
    x = torch.rand(trials.BATCH_SIZE // trials.WORKERS, trials.WIDTH)
    for step in itertools.count(1):
        # The others see this file after the step's all-reduce, so stopping needs no collective.
        last = stop.with_suffix(f".last{step}")
        if index == 0 and stop.exists():
            last.touch()
        trials.compute(len(x))
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), x[:, :1]).backward()
        optimizer.step()
        on_step(step * len(x))
        if last.exists():
            break
    distributed.barrier()
    distributed.destroy_process_group()
