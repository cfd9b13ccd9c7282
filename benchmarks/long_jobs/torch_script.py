"""Trains with DDP, as one of torchrun's workers."""

import torch
from torch import distributed, nn

from benchmarks.long_jobs.job_files import Job, parse_arguments
from benchmarks.long_jobs.torch_training import STEP_TIMEOUT, Training


def main(job: Job, host: int) -> None:
    training, has_outages = Training(job, host), bool(job.scenario.outage_period)
    distributed.init_process_group("gloo")
    checkpoint = job.output("checkpoint.pt")
    if checkpoint.exists():
        training.restore(torch.load(checkpoint))
    distributed.barrier()
    group = distributed.new_group(timeout=STEP_TIMEOUT) if has_outages else None
    parallel = nn.parallel.DistributedDataParallel(
        training.model, process_group=group, gradient_as_bucket_view=True
    )
    while not training.is_finished:
        training.backward(parallel)
        training.update()
        if has_outages and host == 0:
            # This model is small enough to save in every step, which is torchrun's best case.
            torch.save(training.state(), job.output("partial.pt"))
            job.output("partial.pt").replace(checkpoint)
    if host == 0:
        training.evaluate_and_save()


if __name__ == "__main__":
    main(*parse_arguments())
