"""Random generators of workers that do not know of each other yet."""

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

import tf_syncdist
from tf_syncdist.cluster.common_seed import SEED_VARIABLE, seed_of

WORKERS = ["10.0.0.1:5000", "10.0.0.2:5000"]
CLUSTER = {"worker": WORKERS, "ps": ["10.0.0.1:5001"]}
DRAW = "import json; print(json.dumps([random.random(), numpy.random.random()]))"


def variables(index: int, cluster: Mapping = CLUSTER, job: str = "worker", **more: str) -> dict:
    """Returns the environment variables by which a task finds its place."""
    config = {"cluster": cluster, "task": {"type": job, "index": index}}
    return {"TF_CONFIG": json.dumps(config), **more}


def run(program: str, environment: Mapping[str, str], *arguments: str) -> Any:
    """Returns what a program prints as JSON."""
    clean = {k: v for k, v in os.environ.items() if k not in ("TF_CONFIG", SEED_VARIABLE)}
    root = str(Path(tf_syncdist.__file__).parents[1])
    result = subprocess.run(
        [sys.executable, "-c", program, *arguments],
        env={**clean, "PYTHONPATH": root, **environment},
        capture_output=True,
        timeout=60,
        check=True,
    )
    return json.loads(result.stdout)


def test_the_seed_is_that_of_the_start_or_else_of_the_cluster() -> None:
    seeds = {seed_of(variables(index)) for index in (0, 1)}
    assert len(seeds) == 1 and None not in seeds
    assert seed_of(variables(0, {"worker": [*WORKERS, "10.0.0.3:5000"]})) not in seeds
    one, other = (seed_of(variables(0, **{SEED_VARIABLE: text})) for text in ("run 1", "run 2"))
    assert one != other and not {one, other} & seeds
    assert one == seed_of(variables(1, **{SEED_VARIABLE: "run 1"}))


@pytest.mark.parametrize(
    "environment",
    [
        {},
        {SEED_VARIABLE: "1"},
        variables(0, {"worker": WORKERS[:1]}),
        variables(0, job="ps"),
        variables(7),
        {"TF_CONFIG": "{"},
        {"TF_CONFIG": "[]"},
        {"TF_CONFIG": '{"cluster": 1, "task": 2}'},
    ],
)
def test_only_a_worker_of_several_has_one(environment: dict) -> None:
    assert seed_of(environment) is None


def test_who_joins_an_elastic_job_has_the_seed_that_its_workers_were_given() -> None:
    given = {SEED_VARIABLE: "1"}
    joins = seed_of({"TF_SYNCDIST_JOIN": WORKERS[0], **given})
    assert joins == seed_of(variables(0, **given)) is not None
    assert joins == seed_of(variables(0, {"worker": WORKERS[:1]}, **given))


@pytest.mark.parametrize(
    "imports",
    ["import random, numpy, tf_syncdist", "import random, tf_syncdist, numpy"],
    ids=["numpy first", "numpy last"],
)
def test_workers_draw_alike_in_whichever_order_they_import(imports: str) -> None:
    first, second = (run(f"{imports}; {DRAW}", variables(index)) for index in (0, 1))
    assert first == second
    alone, again = (run(f"{imports}; {DRAW}", {}) for _ in range(2))
    assert not set(alone) & {*again, *first}


@pytest.mark.parametrize(
    "program",
    [
        "import random, numpy; random.seed(3); numpy.random.seed(3); import tf_syncdist",
        "import random, numpy, tf_syncdist; random.seed(3); numpy.random.seed(3)",
    ],
    ids=["before", "after"],
)
def test_a_seed_of_the_program_stays(program: str) -> None:
    renew = "from tf_syncdist.cluster.common_seed import common_seed; common_seed.renew(5)"
    expected = run(f"import random, numpy; random.seed(3); numpy.random.seed(3); {DRAW}", {})
    assert run(f"{program}; {renew}; {DRAW}", variables(0)) == expected


def test_jobs_on_one_cluster_differ_once_their_service_is_there() -> None:
    program = """
import random, numpy, tf_syncdist
from tf_syncdist.cluster.common_seed import common_seed
random.shuffle(list(range(3000)))
numpy.random.permutation(3000)
common_seed.renew({seed})
"""
    first = run(program.format(seed=2**62 + 4) + DRAW, variables(0))
    assert first == run(program.format(seed=2**62 + 4) + DRAW, variables(1))
    assert not set(first) & set(run(program.format(seed=1) + DRAW, variables(0)))
    # The seed of a start says it all: who gives it again wants the same once more.
    given = {SEED_VARIABLE: "again"}
    one, other = (run(program.format(seed=s) + DRAW, variables(0, **given)) for s in (1, 2))
    assert one == other


def test_what_loads_data_for_a_worker_draws_numbers_of_its_own(tmp_path: Path) -> None:
    (tmp_path / "loader.py").write_text(
        "import random, tf_syncdist\ndef draw(_): return random.random()\n"
    )
    program = """
import json, multiprocessing, random, sys, tf_syncdist
sys.path.append(sys.argv[1])
import loader
with multiprocessing.get_context("spawn").Pool(1) as pool:
    print(json.dumps([random.random(), *pool.map(loader.draw, [0])]))
"""
    (own, loader), (other, another) = (
        run(program, variables(index), str(tmp_path)) for index in (0, 1)
    )
    assert own == other
    assert len({own, loader, another}) == 3


def test_asking_whether_a_module_is_installed_keeps_its_seed() -> None:
    asks = "import tf_syncdist, importlib.util; importlib.util.find_spec('numpy')"
    program = f"{asks}; import random, numpy; {DRAW}"
    assert run(program, variables(0)) == run(program, variables(1))


HISTORY = """
import json, random, numpy, tf_syncdist
from tf_syncdist.cluster.common_seed import common_seed, text_of
drawn = [random.random(), numpy.random.random()]
common_seed.replay_renewal() if common_seed.seed is None else common_seed.renew({seed})
print(json.dumps([text_of(common_seed.history), *drawn, random.random(), numpy.random.random()]))
"""


@pytest.mark.parametrize("environment", [{}, variables(0)], ids=["alone", "worker"])
def test_the_history_repeats_the_draws_before_and_after_connecting(environment: dict) -> None:
    first = run(HISTORY.format(seed=1), environment)
    elsewhere = environment and variables(0, {"worker": ["10.0.0.8:1", "10.0.0.9:1"]})
    assert run(HISTORY.format(seed=2), elsewhere | {SEED_VARIABLE: first[0]}) == first
    assert run(HISTORY.format(seed=2), {SEED_VARIABLE: first[0]}) == first
    with_id = [e | {"TF_SYNCDIST_RUN_ID": "7"} for e in (environment, elsewhere)]
    assert run(HISTORY.format(seed=1), with_id[0]) == run(HISTORY.format(seed=2), with_id[1])


@pytest.mark.parametrize("draws", [0, 1000])
@pytest.mark.parametrize(("module", "index"), [("random", 0), ("numpy.random", 1)])
def test_a_single_process_keeps_a_seed_from_before_the_import(module, index, draws) -> None:
    program = f"import random, numpy; {module}.seed(3); [{module}.random() for _ in range({draws})]"
    with_import = run(f"{program}; import tf_syncdist; {DRAW}", {})
    assert with_import[index] == run(f"{program}; {DRAW}", {})[index]
