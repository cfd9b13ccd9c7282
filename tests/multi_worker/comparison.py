"""Compares the results of `programs/beside_plain.py` on workers with those of plain Keras."""

import re

import numpy as np

STATE = ("weights", "non_trainable_weights", "optimizer_state")
_TIMING = re.compile("waited for|waiting for|last seen|is back|heartbeat|respond")


def jobs_for(cases_by_workers):
    """Returns a file's `JOBS`: one named after each number of workers, and one of plain Keras."""
    every_case = list(dict.fromkeys(c for cases in cases_by_workers.values() for c in cases))
    jobs = {"plain": {"workers": 0, "arguments": {"cases": every_case}}}
    for workers, cases in cases_by_workers.items():
        jobs[str(workers)] = {"workers": workers, "arguments": {"cases": list(cases)}}
    return jobs


def pairs(cases_by_workers):
    return [(workers, case) for workers, cases in cases_by_workers.items() for case in cases]


def assert_same_state(job, case, expected, atol=2e-5):
    """Checks that all workers have identical variables, which are close to the expected ones."""
    for part in STATE:
        _assert_close(job.common(case, part), expected[part], part, atol)


def assert_same_logs(job, case, expected, atol=2e-5):
    logs = job.common(case, "logs")
    assert logs.keys() == expected["logs"].keys()
    for name, values in expected["logs"].items():
        _assert_close(logs[name], values, name, atol)


def assert_equals_plain_keras(jobs, workers, case):
    """Checks the variables and the logs of all workers, and that none has printed a warning."""
    job, expected = jobs[str(workers)], jobs["plain"].results[0][case]
    assert_same_state(job, case, expected)
    assert_same_logs(job, case, expected)
    assert not warnings_of(job, case)


def _assert_close(received, expected, name, atol):
    assert np.isfinite(expected).all(), f"{name} of plain Keras is not finite"
    np.testing.assert_allclose(received, expected, rtol=2e-4, atol=atol, err_msg=name)


def warnings_of(job, case):
    """Returns the package's messages, except those that depend on the machine's speed."""
    lines = (line for text in job.each(case, "messages") for line in text.splitlines())
    return [line for line in lines if line.startswith("tf_syncdist") and not _TIMING.search(line)]
