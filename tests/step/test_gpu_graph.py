"""The traced step of a worker with two GPUs has no hidden transfers, launches or waits."""

from tf_syncdist.tf_internals import op_types

JOBS = {"traced": {"workers": 2, "arguments": {"gpu_host": True}}}
DEVICES = 2
WITHOUT_KERNEL = ("Const", "Identity", "NoOp", "Placeholder", "ReadVariableOp")


def test_dense_gradients_reach_the_host_once_and_in_few_calls(job):
    counts = job.results[0]["convolutional"]
    assert counts["dense values to the host"] == counts["weights"] > 25e6
    assert counts["python calls"] <= 25


def test_each_dense_variable_is_updated_by_one_kernel(job):
    counts = job.results[0]["convolutional"]
    kernels = {op: n for op, n in counts["update"].items() if op not in WITHOUT_KERNEL}
    assert kernels.pop("ResourceApplyAdam") == DEVICES * counts["variables"]
    assert sum(kernels.values()) <= DEVICES * 8, kernels


def test_no_update_waits_for_a_predicate(job):
    for counts in job.results[0].values():
        assert counts["update"].keys().isdisjoint(op_types.CONDITIONS)


def test_a_table_stays_sparse(job):
    counts = job.results[0]["table"]
    assert counts["dense values to the host"] < counts["weights"] / 10
    assert counts["update"]["ResourceScatterUpdate"] == DEVICES * 2
