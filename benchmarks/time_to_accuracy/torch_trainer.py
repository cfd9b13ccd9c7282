"""Trains the models of `keras_models.py` with PyTorch DDP, from the same initial weights."""

from __future__ import annotations

import datetime
import os

import numpy as np
import torch
import torch._dynamo  # Optimizers import it lazily, which would take seconds in each job.
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook
from torch.nn import functional

from benchmarks.hosts import namespaces
from benchmarks.time_to_accuracy import worker
from benchmarks.time_to_accuracy.tasks import (
    CONTEXT,
    HEADS,
    VOCABULARY,
    Examples,
    Task,
    attention_bias,
)

# The permutation from Keras' weight layout to PyTorch's, by number of axes.
_AXES = {1: (0,), 2: (1, 0), 4: (3, 2, 0, 1)}
_TIMEOUT = datetime.timedelta(seconds=120)


class TorchModel(torch.nn.Module):
    def __init__(self, task: Task, weights: list[np.ndarray]) -> None:
        super().__init__()
        self._task = task
        self._bias = torch.from_numpy(attention_bias())
        self.weights = torch.nn.ParameterList(
            torch.from_numpy(w.transpose(_AXES[w.ndim]).copy()) for w in weights
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self._cnn(x) if self._task.name == "cnn" else self._transformer(x)

    def _cnn(self, images: torch.Tensor) -> torch.Tensor:
        weights = iter(self.weights)
        x = images[:, None] / 128 - 0.5
        for index in range(self._task.depth):
            x = functional.conv2d(x, next(weights), next(weights), 2 if index < 2 else 1).relu()
        x = functional.linear(x.permute(0, 2, 3, 1).flatten(1), next(weights), next(weights))
        return functional.linear(x.relu(), next(weights), next(weights))

    def _transformer(self, tokens: torch.Tensor) -> torch.Tensor:
        weights = iter(self.weights)

        def project(x: torch.Tensor) -> torch.Tensor:
            return functional.linear(x, next(weights))

        def normalize(x: torch.Tensor) -> torch.Tensor:
            return functional.rms_norm(x, [self._task.width], eps=1e-5)

        x = project(functional.one_hot(tokens.flatten().long(), VOCABULARY).float())
        for _ in range(self._task.depth):
            heads = project(normalize(x)).reshape(len(tokens), CONTEXT, 3, HEADS, -1)
            query, key, value = heads.permute(2, 0, 3, 1, 4)
            attended = functional.scaled_dot_product_attention(query, key, value, self._bias)
            x = x + project(attended.transpose(1, 2).reshape(x.shape))
            x = x + project(project(normalize(x)).relu())
        return project(normalize(x))


class TorchTrainer:
    """Implements `worker.Trainer` with Gloo, on a host of `namespaces.Hosts`."""

    def __init__(self, work: worker.Assignment, index: int, addresses: list[str]) -> None:
        torch.set_num_threads(1)
        # As in TensorFlow. Denormal numbers would slow down the late steps.
        torch.set_flush_denormal(True)
        self._model: torch.nn.Module = TorchModel(work.task, work.weights)
        self._optimizer = torch.optim.Adam(self._model.parameters(), fused=True)
        self._rates = iter(work.learning_rates.tolist())
        self._is_compute_only = work.system.name == "compute"
        if self._is_compute_only:
            return
        os.environ["GLOO_SOCKET_IFNAME"] = namespaces.DEVICE
        distributed.init_process_group(
            "gloo", f"tcp://{addresses[0]}", _TIMEOUT, world_size=len(addresses), rank=index
        )
        is_compressed = work.system.name == "ddp_powersgd"
        # The PowerSGD hook starts all-reduces from callbacks. With several buckets, their order can
        # differ between workers, and Gloo hangs.
        self._model = torch.nn.parallel.DistributedDataParallel(
            self._model, bucket_cap_mb=100 if is_compressed else None
        )
        if is_compressed:
            state = powerSGD_hook.PowerSGDState(
                None, work.task.rank, start_powerSGD_iter=worker.UNTIMED_STEPS
            )
            self._model.register_comm_hook(state, powerSGD_hook.powerSGD_hook)

    def step(self, batch: Examples) -> None:
        """Trains on one batch."""
        self._optimizer.zero_grad()
        logits = self._model(torch.from_numpy(batch.x))
        functional.cross_entropy(logits, torch.from_numpy(batch.y).flatten().long()).backward()
        if not self._is_compute_only:
            self._optimizer.param_groups[0]["lr"] = next(self._rates)
            self._optimizer.step()

    def weights(self) -> list[np.ndarray]:
        """Returns a copy of the model, in Keras' layout."""
        arrays = (weight.detach().numpy().copy() for weight in self._model.parameters())
        return [array.transpose(np.argsort(_AXES[array.ndim])) for array in arrays]

    def close(self) -> None:
        """Leaves the job."""
        if not self._is_compute_only:
            distributed.destroy_process_group()
