"""A process that trains the PyTorch version of a model for one turn whenever it reads a line.

The line is "ddp" or "torch", with and without the exchange. It needs only torch and absl-py, so it
can run in an environment with other CUDA libraries than TensorFlow's.
"""

import copy
import faulthandler
import json
import sys
import time
from collections.abc import Callable

import torch
from absl import app, flags
from torch import nn

from benchmarks.gpu import settings

_MODEL = flags.DEFINE_string("model", None, "See `settings.py`.", required=True)
_ADDRESS = flags.DEFINE_string("address", None, "Where rank 0 listens.", required=True)
_RANK = flags.DEFINE_integer("rank", None, "0 or 1.", required=True)
_GIVE_UP_AT = flags.DEFINE_float("give_up_at", None, "time.time() of its deadline.", required=True)

_CLASSES = 10


def _convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))


class _Bottleneck(nn.Module):
    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        self.branch = nn.Sequential(
            *(_convolution(inputs, width, 1, stride), nn.ReLU(inplace=True)),
            *(_convolution(width, width, 3), nn.ReLU(inplace=True)),
            _convolution(width, 4 * width, 1),
        )
        is_same = inputs == 4 * width
        self.shortcut = nn.Identity() if is_same else _convolution(inputs, 4 * width, 1, stride)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return torch.relu_(self.branch(x) + self.shortcut(x))


class _MeanOverTokens(nn.Module):
    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return x.mean(1)


def _resnet50(count: int) -> tuple[nn.Module, torch.Tensor]:
    stack, channels = [_convolution(3, 64, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1)], 64
    for width, blocks in ((64, 3), (128, 4), (256, 6), (512, 3)):
        for block in range(blocks):
            stack.append(_Bottleneck(channels, width, 2 if block == 0 and width > 64 else 1))
            channels = 4 * width
    model = nn.Sequential(*stack, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 1000))
    x, layout = torch.rand(count, 3, 224, 224), torch.channels_last
    return model.to(memory_format=layout), x.to(memory_format=layout)


def _bert(count: int) -> tuple[nn.Module, torch.Tensor]:
    block = nn.TransformerEncoderLayer(768, 12, 3072, 0.0, "gelu", batch_first=True)
    body = [nn.Embedding(30522, 768), nn.LayerNorm(768), nn.TransformerEncoder(block, 12)]
    model = nn.Sequential(*body, _MeanOverTokens(), nn.Linear(768, _CLASSES))
    return model, torch.randint(30000, (count, 128))


def _convnet(count: int) -> tuple[nn.Module, torch.Tensor]:
    model = nn.Sequential(
        *(nn.Conv2d(1, 32, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(32, 64, 3), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Flatten(), nn.Linear(1600, 128), nn.ReLU(), nn.Linear(128, _CLASSES)),
    )
    return model, torch.rand(count, 1, 28, 28)


def _step_function(model: nn.Module, x: torch.Tensor, is_mixed: bool) -> Callable[[], None]:
    if _MODEL.value == "resnet50":
        optimizer = torch.optim.SGD(model.parameters(), 1e-3, 0.9, fused=True)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), 2e-5, fused=True)
    y = torch.randint(_CLASSES, (len(x),), device=x.device)

    def step() -> None:
        optimizer.zero_grad()
        with torch.autocast(x.device.type, torch.bfloat16, enabled=is_mixed):
            loss = nn.functional.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()

    return step


def _now() -> float:
    if torch.cuda.is_available():
        torch.cuda.synchronize()
    return time.perf_counter()


def main(argv: list[str]) -> None:
    faulthandler.dump_traceback_later(max(0.1, _GIVE_UP_AT.value - time.time()), exit=True)
    torch.backends.cudnn.benchmark = True
    address, case = f"tcp://{_ADDRESS.value}", settings.case_of(_MODEL.value)
    torch.distributed.init_process_group("gloo", address, world_size=2, rank=_RANK.value)
    build = {"resnet50": _resnet50, "bert": _bert, "convnet": _convnet}[_MODEL.value]
    device = "cuda" if torch.cuda.is_available() else "cpu"
    model, x = (one.to(device) for one in build(case.batch_size))
    ddp = nn.parallel.DistributedDataParallel(
        copy.deepcopy(model), broadcast_buffers=False, gradient_as_bucket_view=True
    )
    models = {"torch": model, "ddp": ddp}
    steps = {system: _step_function(one, x, case.is_mixed) for system, one in models.items()}
    for line in sys.stdin:
        step = steps[line.strip()]
        for _ in range(settings.UNTIMED_STEPS):
            step()
        began = _now()
        for _ in range(case.steps):
            step()
        print(json.dumps({"seconds": (_now() - began) / case.steps}), flush=True)


if __name__ == "__main__":
    app.run(main)
