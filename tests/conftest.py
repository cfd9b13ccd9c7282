"""What all tests begin with."""

import gc
import signal

import hypothesis
import pytest

# The files that take longest, in the order of how long. Workers of pytest-xdist begin with them, so
# that none of them is left alone with one in the end.
_LONG = (
    "commands/test_commands.py",
    "platforms/test_kubernetes.py",
    "multi_worker/test_elastic.py",
    "multi_worker/test_input_property.py",
    "multi_worker/test_models.py",
    "cluster/test_tutorial.py",
    "cluster/test_hosts.py",
    "cluster/test_fault_table.py",
    "platforms/test_slurm.py",
    "examples/test_examples.py",
    "multi_worker/test_resume.py",
    "multi_worker/test_keras_boundary.py",
    "multi_worker/test_preemption.py",
    "multi_worker/test_propagation.py",
    "multi_worker/test_exchanges.py",
    "faults/test_workers.py",
    "multi_worker/test_losses.py",
    "multi_worker/test_loss_programs.py",
    "multi_worker/test_loss_steps.py",
    "multi_worker/test_compiled.py",
    "multi_worker/test_corners.py",
    "multi_worker/test_devices.py",
    "multi_worker/test_callbacks.py",
    "multi_worker/test_inputs.py",
    "multi_worker/test_input_order.py",
    "multi_worker/test_backups.py",
    "transport/test_lost_hosts.py",
    "multi_worker/test_data_plane.py",
    "multi_worker/test_optimizers.py",
    "multi_worker/test_deferred_uses.py",
    "faults/test_mixing.py",
    "multi_worker/test_model_averaging.py",
    "multi_worker/test_endings.py",
    "multi_worker/test_interrupts.py",
    "multi_worker/test_common_state.py",
    "multi_worker/test_local_state.py",
    "faults/test_services.py",
    "multi_worker/test_nonfinite.py",
    "multi_worker/test_overflow.py",
    "multi_worker/test_failures.py",
    "simulated/test_jobs.py",
    "transport/test_networks.py",
)


# Hypothesis takes an example of 0.2 s for an error, but other tests may have the cores meanwhile.
hypothesis.settings.register_profile(
    "shared_cores", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("shared_cores")


def pytest_configure(config: pytest.Config) -> None:
    """Lets the processes that tests start have signals, also under nohup and behind a `&`.

    Whoever starts pytest like that has signals ignored, and what a process ignores, those that it
    starts ignore too. What it handles, they do not inherit.
    """
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    # pytest-xdist would begin with the files that have the most tests.
    config.option.loadscopereorder = False


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Deletes what a file has left before the tests of another one begin.

    TensorFlow may wait up to a minute where an input pipeline is deleted, and nothing else runs in
    the process meanwhile: a service would miss all its workers.
    """
    trains = not {"tf", "keras"}.isdisjoint(vars(item.module))
    if trains and (nextitem is None or nextitem.path != item.path):
        gc.collect()


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Puts the files that take longest first."""
    tests = config.rootpath / "tests"
    rank = {tests / name: number for number, name in enumerate(_LONG)}
    items.sort(key=lambda item: rank.get(item.path, len(rank)))
