"""Trains the small CNN of `keras_script.py` in plain PyTorch, as one of torchrun's workers."""

import datetime
import time

import numpy as np
import torch
from torch import distributed, nn

from benchmarks.long_jobs.job_files import Job, parse_arguments
from benchmarks.long_jobs.scenarios import BATCH_SIZE, LEARNING_RATE

# Gloo notices a silent host only by a timeout, by default after 30 minutes. This is the time that
# tf-syncdist's heartbeats take by default.
_STEP_TIMEOUT = datetime.timedelta(seconds=3)


def _small_cnn() -> nn.Module:
    convolutions = [nn.Conv2d(1, 8, 3, 2), nn.ReLU(), nn.Conv2d(8, 16, 3, 2), nn.ReLU()]
    head = [nn.Flatten(), nn.Linear(16 * 6 * 6, 48), nn.ReLU(), nn.Linear(48, 10)]
    return nn.Sequential(*convolutions, *head)


def _tensors(job: Job, split: str) -> tuple[torch.Tensor, torch.Tensor]:
    x, y = job.arrays(split)
    return torch.tensor(x[:, None]) / 255, torch.tensor(y).long()


def _own_examples(job: Job, step: int) -> np.ndarray:
    """Divides the same global batch among however many workers there are."""
    batches = job.scenario.steps_per_epoch
    order = np.random.default_rng([job.seed, step // batches]).permutation(batches * BATCH_SIZE)
    batch = order.reshape(batches, BATCH_SIZE)[step % batches]
    return batch[distributed.get_rank() :: distributed.get_world_size()]


def main(job: Job, host: int) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(job.seed)
    scenario, model = job.scenario, _small_cnn()
    optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE, fused=True)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, scenario.steps)
    x, y = _tensors(job, "train")
    distributed.init_process_group("gloo")
    state, checkpoint = (model, optimizer, schedule), job.output("checkpoint.pt")
    if checkpoint.exists():
        for part, saved in zip(state, torch.load(checkpoint), strict=True):
            part.load_state_dict(saved)
    distributed.barrier()
    group = distributed.new_group(timeout=_STEP_TIMEOUT) if scenario.outage_period else None
    parallel = nn.parallel.DistributedDataParallel(
        model, process_group=group, gradient_as_bucket_view=True
    )
    for step in range(schedule.last_epoch, scenario.steps):
        own = _own_examples(job, step)
        time.sleep(len(own) / BATCH_SIZE * scenario.batch_seconds[host])
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(parallel(x[own]), y[own], reduction="sum")
        (loss * distributed.get_world_size() / BATCH_SIZE).backward()
        optimizer.step()
        schedule.step()
        job.record("step", host=host)
        if scenario.outage_period and host == 0:
            # This model is small enough to save in every step, which is torchrun's best case.
            torch.save([part.state_dict() for part in state], job.output("partial.pt"))
            job.output("partial.pt").replace(checkpoint)
    if host == 0:
        x, y = _tensors(job, "test")
        accuracy = float((model(x).argmax(1) == y).float().mean())
        torch.save(model.state_dict(), job.output("model.pt"))
        job.record("saved", accuracy=accuracy, updates=schedule.last_epoch)


if __name__ == "__main__":
    main(*parse_arguments())
