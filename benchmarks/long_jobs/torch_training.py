"""The small CNN of `keras_script.py` in plain PyTorch, with its optimizer and its data."""

import datetime
import time

import numpy as np
import torch
from torch import distributed, nn

from benchmarks.long_jobs.job_files import Job
from benchmarks.long_jobs.scenarios import BATCH_SIZE, LEARNING_RATE

# Gloo notices a silent host only by a timeout, by default after 30 minutes. This is the time that
# tf-syncdist's heartbeats take by default.
STEP_TIMEOUT = datetime.timedelta(seconds=3)


class Training:
    """One host's training state."""

    def __init__(self, job: Job, host: int) -> None:
        torch.set_num_threads(1)
        torch.manual_seed(job.seed)
        self._job, self._host = job, host
        self.model = _small_cnn()
        self._optimizer = torch.optim.Adam(self.model.parameters(), LEARNING_RATE, fused=True)
        self._schedule = torch.optim.lr_scheduler.CosineAnnealingLR(
            self._optimizer, job.scenario.steps
        )
        self._parts = self.model, self._optimizer, self._schedule
        self._x, self._y = _tensors(job, "train")

    @property
    def is_finished(self) -> bool:
        return self._schedule.last_epoch >= self._job.scenario.steps

    def state(self) -> list[dict]:
        return [part.state_dict() for part in self._parts]

    def restore(self, state: list[dict]) -> None:
        for part, saved in zip(self._parts, state, strict=True):
            part.load_state_dict(saved)

    def backward(self, model: nn.Module) -> None:
        """Computes gradients whose mean over the workers is that of the global batch."""
        own = self._own_examples()
        time.sleep(len(own) / BATCH_SIZE * self._job.scenario.batch_seconds[self._host])
        self._optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(self._x[own]), self._y[own], reduction="sum")
        (loss * distributed.get_world_size() / BATCH_SIZE).backward()

    def update(self) -> None:
        self._optimizer.step()
        self._schedule.step()
        self._job.record("step", host=self._host)

    def evaluate_and_save(self) -> None:
        x, y = _tensors(self._job, "test")
        accuracy = float((self.model(x).argmax(1) == y).float().mean())
        torch.save(self.model.state_dict(), self._job.output("model.pt"))
        self._job.record("saved", accuracy=accuracy, updates=self._schedule.last_epoch)

    def _own_examples(self) -> np.ndarray:
        """Divides the same global batch among however many workers there are."""
        batches = self._job.scenario.steps_per_epoch
        epoch, index = divmod(self._schedule.last_epoch, batches)
        order = np.random.default_rng([self._job.seed, epoch]).permutation(batches * BATCH_SIZE)
        batch = order.reshape(batches, BATCH_SIZE)[index]
        return batch[distributed.get_rank() :: distributed.get_world_size()]


def _small_cnn() -> nn.Module:
    convolutions = [nn.Conv2d(1, 8, 3, 2), nn.ReLU(), nn.Conv2d(8, 16, 3, 2), nn.ReLU()]
    head = [nn.Flatten(), nn.Linear(16 * 6 * 6, 48), nn.ReLU(), nn.Linear(48, 10)]
    return nn.Sequential(*convolutions, *head)


def _tensors(job: Job, split: str) -> tuple[torch.Tensor, torch.Tensor]:
    x, y = job.arrays(split)
    return torch.tensor(x[:, None]) / 255, torch.tensor(y).long()
