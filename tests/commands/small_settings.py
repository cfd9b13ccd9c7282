"""How the commands of the documentation are run so that each takes seconds."""

import re

from ..hosts import why_not

# What is added to a line that begins like this; the longest beginning counts. A command that no
# entry fits is one that nobody runs.
ADDED = {
    ' "task": ': "",  # The second line of TF_CONFIG.
    ".venv/bin/": "",
    "chmod ": "",
    "docker ": "",
    "echo ": "",
    "export ": "",
    "kubectl ": "",
    "openssl ": "",
    "python -c ": "",
    "python examples/compare_mechanisms.py": "--steps=3",
    "python examples/ray/": "",
    "python script.py": "",
    "python train.py": "",
    "python -m benchmarks.": "--quick",
    "python -m benchmarks.cutoffs": "--quick --json_out=cutoffs.json",
    "python -m benchmarks.fill": "",
    "python -m benchmarks.papers": "--quick --only=p3",
    "python -m benchmarks.scale": "--machines=3",
    "python3.14 -m venv ": "",
    "python -m tests.matrix": "--reuse -- tests/test_errors.py",
    "python -m tf_syncdist.aggregator": "--max_seconds=1",
    "python -m tf_syncdist.launch": "",
    "python -m tf_syncdist.launch --hosts": "",
    "python -m tf_syncdist.launch --max_restarts": "--num_workers=2 hello.py",
    "python -m tf_syncdist.launch --num_workers=2 examples/recommender.py": "--ratings=5000",
    "python -m tf_syncdist.launch --num_workers=2:6": "--dataset=mnist --data_dir=DIR --epochs=1",
    "python -m tf_syncdist.simulate": "--rounds=150",
    "python -m tf_syncdist.simulate --strategies": "--workers=8",
    "python -m tf_syncdist.train_cutoff": "--steps=100",
    "python -m tf_syncdist.verify": "",
    "sbatch ": "",
}

# Only `-m slow` runs these. By default, tests/verification runs the command on a script of its own.
SLOW = ("python -m tf_syncdist.verify",)

# Commands for developers. Only `--tier=release` runs them; other test runs check their flags.
RELEASE = (
    "python -m benchmarks.cutoffs",
    "python -m benchmarks.endurance",
    "python -m benchmarks.fill",
    "python -m benchmarks.gpu",
    "python -m benchmarks.long_jobs",
    "python -m benchmarks.overlap",
    "python -m benchmarks.peers",
    "python -m benchmarks.propagation",
    "python -m benchmarks.public_programs",
    "python -m benchmarks.scale",
    "python -m benchmarks.startup",
    "python -m benchmarks.stragglers",
    "python -m tests.matrix",
)

# The commands whose processes import TensorFlow themselves. So do the workers of the job in
# README.md that .ci/run executes.
NOT_FORKED = ("python -m tests.matrix",)

# What says why a command cannot be run here, if it cannot.
OBSTACLES = {
    "kubectl ": lambda: "it needs a Kubernetes cluster; see tests/platforms",
    "python -m benchmarks.long_jobs": why_not,
    "python -m benchmarks.overlap": why_not,
    "python -m benchmarks.scale --case=ring": why_not,
    "python -m benchmarks.stragglers": why_not,
    "examples/finetune_text.py": lambda: "tests/examples/test_finetuning.py installs what it needs",
    "python examples/ray/": lambda: "tests/examples/test_ray.py runs it, without asking clouds",
    "sbatch ": lambda: "it needs a Slurm cluster; see tests/platforms",
}

# What stands for something of the reader's own, or may be taken here, as a port may. Files and
# directories are there under these names.
PLACEHOLDERS = {
    "--hosts=10.0.0.1,10.0.0.2,10.0.0.3": "--hosts=localhost:3",
    # Reordered so that OBSTACLES does not skip README.md's block.
    "--hosts=node1,node2 --copy train.py": "--copy --hosts=localhost:2 hello.py",
    "--hosts=node1,node2,node3,node4 --copy --max_restarts=10 train.py": (
        "--copy --max_restarts=10 --hosts=localhost:2 hello.py"
    ),
    "--hosts=10.0.0.1,10.0.0.2:4": "--hosts=localhost:2",
    '["10.0.0.1:5000", "10.0.0.2:5000", "10.0.0.3:5000"]': '["127.0.0.1:5000"]',
    # The program that --quick trains needs no checkout.
    "--keras_core=CORE --keras_io=IO --keras_rs=RS --workers=2,3": "",
    "=K": "=1",
    "=8080": "=0",
    "TENSORFLOW:KERAS": "newest:newest",
    # docs/security.md's workers train; see below.
    "script.py": "hello.py",
}

# What is typed after the blocks of a page, to see that they were of use.
AFTERWARDS = {
    "docs/security.md": "python -m tf_syncdist.launch --num_workers=2 script.py",
    "benchmarks/papers/README.md": (
        "cp benchmarks/papers/README.md claims.md\n"
        "python -m benchmarks.fill --rows=papers.json claims.md"
    ),
}


def small(command: str) -> str | None:
    """Returns lines as they are run, or `None` if one of them has no entry."""
    lines = re.sub(r" *\\\n *", " ", command).splitlines()
    added = [_added(line) for line in lines]
    if None in added:
        return None
    text = "\n".join(f"{line} {more}" for line, more in zip(lines, added, strict=True))
    for name, value in PLACEHOLDERS.items():
        text = text.replace(name, value)
    return text


def _added(line: str) -> str | None:
    if not line.strip() or line.startswith("#"):
        return ""
    return ADDED.get(max((b for b in ADDED if line.startswith(b)), key=len, default=""))
