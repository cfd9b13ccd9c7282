"""The rooms of the package: docs/architecture.md draws them, and this keeps the picture true."""

import ast
import collections
import functools
import graphlib
import itertools
import re
from pathlib import Path

import tf_syncdist

ROOT = Path(__file__).parents[1]
PACKAGE = Path(tf_syncdist.__file__).parent
WRITTEN = [path for path in PACKAGE.rglob("*.py") if path.parent.name != "proto"]

# The subpackages that run in a worker, from the top to the bottom.
WORKER_PACKAGES = (
    "strategies",
    "keras_hooks",
    "checkpoints",
    "worker",
    "step",
    "loss_weighting",
    "data",
    "tf_internals",
)

# From the top to the bottom; a room uses only those that stand further down.
FLOORS = [
    {"cli", "docs", "launch", "verify", "simulate", "aggregator", "train_cutoff", "callbacks"},
    {"verification"},
    {"status"},
    *({name} for name in WORKER_PACKAGES[:-1]),
    {"simulation", WORKER_PACKAGES[-1]},
    {"aggregation"},
    {"transport"},
    {"control"},
    {"balancing", "cluster", "propagation", "mixing", "cutoff", "observability"},
    {"errors", "former_modules", "hashing", "option_table", "proto"},
]

# The modules that other subpackages may import. The lists only shrink.
ENTRIES = {
    "strategies": """
        async_parameter_server elastic_averaging gossip model_averaging resumable_loop
        sync_replicas
    """,
    "keras_hooks": """
        building compiled_inference compiled_steps fit_hooks frame_filter keras_call legacy_keras
        loader_shield method_hooks patches resumable_fit script_checks/layer_means
        script_checks/task_type script_checks/training_settings
    """,
    "checkpoints": """
        backup_matching backup_schedule callback_state checkpoint checkpointer
        fingerprints/call_fingerprint fingerprints/pipeline_graphs fit_results/call_identity
        fit_results/late_callbacks fit_results/log_replay fit_results/private_copies
        fit_results/training_result input_settings model_saving/writers result_keeper
        storage/locations trainee
    """,
    "worker": """
        decisions evaluation/metric_shards evaluation/metric_states evaluation/shard_exchange
        evaluation/validation fatal_errors fit_lifecycle fit_start hook_tracker joining last_step
        membership metrics/combining metrics/device_statistics metrics/means metrics/own_logs
        metrics/whole_batch_metrics options peer_exits refusal result_file script_collectives
        script_ending seeds turns worker
    """,
    "step": """
        batch_statistics clipping common_variables compression/low_rank_tracer compression/savings
        compression/settings custom_optimizers deferred_update_graph eager_steps
        elastic/elastic_controller elastic/elastic_steps elastic/pieces partial_steps
        runtime/controller runtime/divergence runtime/hook_position runtime/interfaces
        runtime/step_driver runtime/step_exchanges runtime/step_machine runtime/weight_vote
        scaled_updates stages/segmented_call stages/update_marker step_capabilities step_graph
        step_tracing table_rows trace_keys traced_step update
    """,
    "loss_weighting": """
        counts_ahead denominators derivatives doubts layer_test/example_mixing loss_hooks planning
        probe replica_count replica_weighting weighting whole_batch
    """,
    "data": """
        batches/rows call_input elastic_batches input_plan input_warnings iterators job_inputs
        learner_input lone_input order/input_order own_batches sharding shares/shares
        training_input validation_input
    """,
    "tf_internals": """
        datasets/composite_inputs datasets/eager_seeds datasets/functions datasets/lifetime
        datasets/nodes datasets/private_caches datasets/resources devices early_adapter
        epoch_iterators grain_datasets graph_adapter graph_analysis/constant_folding
        graph_analysis/dependencies graph_analysis/graph_effects graph_analysis/log_formulas
        graph_analysis/row_analysis graph_analysis/row_rules graph_analysis/tensor_kinds
        graph_analysis/update_rules graph_parts guarded_calls input_adapter known_code/code_objects
        known_code/keras_code known_code/project_files known_code/reachable known_code/references
        known_code/stock_optimizers known_code/stock_steps layer_adapter lifted_functions
        nested_metrics number_variables op_hooks op_types optimizer_adapter overriding patching
        py_dataset_readers replacing replicas saving_adapter subgraphs variable_adapter variables
        versions
    """,
}


@functools.cache
def imported(path: Path) -> set[Path]:
    """Returns the modules of this package that a file imports, wherever in it."""
    found = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("tf_syncdist"):
            home = PACKAGE.joinpath(*node.module.split(".")[1:])
            for name in (alias.name for alias in node.names):
                inner = (home / name).with_suffix(".py")
                found.add(inner if inner.exists() else home.with_suffix(".py"))
    return {p for p in found if p.exists()}


def room(path: Path) -> str:
    """Returns the top-level room of a module."""
    return path.relative_to(PACKAGE).parts[0].removesuffix(".py")


def test_rooms_use_only_what_stands_below_them() -> None:
    floor = {name: number for number, names in enumerate(FLOORS) for name in names}
    upward = [
        f"{path.relative_to(PACKAGE)} -> {used.relative_to(PACKAGE)}"
        for path in PACKAGE.rglob("*.py")
        if path.parent != PACKAGE or path.name != "__init__.py"
        for used in imported(path)
        if room(used) != room(path) and floor[room(used)] <= floor[room(path)]
    ]
    assert not upward


def entry_modules() -> dict[str, list[str]]:
    """Returns the modules of each subpackage of a worker that other subpackages import."""
    found = {name: set() for name in WORKER_PACKAGES}
    for path in WRITTEN:
        for used in imported(path):
            if room(used) in found and room(used) != room(path):
                found[room(used)].add(str(used.relative_to(PACKAGE / room(used)).with_suffix("")))
    return {name: sorted(modules) for name, modules in found.items()}


def test_subpackages_import_only_the_listed_modules_of_each_other() -> None:
    """Remove a module from the list when it becomes private. Before adding one, use an entry."""
    assert entry_modules() == {name: sorted(text.split()) for name, text in ENTRIES.items()}
    assert len(ENTRIES["data"].split()) <= 15


def test_no_folders_import_each_other_in_a_circle() -> None:
    uses = collections.defaultdict(set)
    for path in PACKAGE.rglob("*.py"):
        if path.name != "__init__.py" and path.parent != PACKAGE:
            below = {used.parent for used in imported(path)} - {path.parent, PACKAGE}
            uses[path.parent] |= below
    graphlib.TopologicalSorter(uses).prepare()  # It raises a CycleError that names the circle.


def lines(paths: list[Path]) -> int:
    return sum(len(path.read_text().splitlines()) for path in paths)


def test_the_list_of_files_without_checked_types_only_shrinks() -> None:
    settings = (ROOT / "pyproject.toml").read_text()
    exempt = re.findall(r'^    "(tf_syncdist[\w.]+)",$', settings, re.MULTILINE)
    assert len(exempt) <= 15
    unchecked = [ROOT / f"{name.replace('.', '/')}.py" for name in exempt]
    assert lines(unchecked) <= 0.25 * lines(WRITTEN)


def test_no_modules_of_a_worker_import_each_other_in_a_circle() -> None:
    """Imports that only the type checker makes count as well."""
    modules = [path for path in WRITTEN if room(path) in WORKER_PACKAGES]
    graphlib.TopologicalSorter({path: imported(path) for path in modules}).prepare()


def test_only_the_strategies_use_their_private_attributes() -> None:
    strategy = r"(strategy|strategy\(\)|strategy_of\(\w+\))"
    private = re.compile(rf'{strategy}\._[a-z]|attr\([\w.()]*{strategy}, "_')
    found = [
        f"{path.relative_to(PACKAGE)}: {line.strip()}"
        for path in WRITTEN
        if room(path) != "strategies"
        for line in path.read_text().splitlines()
        if private.search(line)
    ]
    assert not found


def assigned_objects(tree: ast.AST) -> list[ast.expr]:
    """Returns the objects to whose attributes a module assigns, also through a function."""
    found = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            found.append(node.value)
        elif isinstance(node, ast.Call):
            names = [node.func, *node.args]
            for name, owner in itertools.pairwise(names):
                if re.search(r"\b(setattr|changed)$", ast.unparse(name)):
                    found.append(owner)
    return found


def test_only_the_transport_assigns_to_the_session_and_nothing_to_the_controller() -> None:
    """Other modules call a method, or send an event."""
    found = [
        f"{path.relative_to(PACKAGE)}: {ast.unparse(owner)}"
        for path in WRITTEN
        if room(path) != "transport"
        for owner in assigned_objects(ast.parse(path.read_text()))
        if re.search(r"(\b|_)(session|controller|reports|measurements)\b", ast.unparse(owner))
    ]
    assert not found


def test_the_controller_has_few_public_members() -> None:
    tree = ast.parse((PACKAGE / "step" / "runtime" / "controller.py").read_text())
    names = {node.name for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)}
    stores = (n for n in ast.walk(tree) if isinstance(n, ast.Attribute))
    names |= {node.attr for node in stores if ast.unparse(node.value) == "self"}
    assert len([name for name in names if not name.startswith("_")]) <= 20


def test_code_enters_up_to_date_instead_of_settling() -> None:
    texts = [path.read_text() for path in WRITTEN if room(path) in WORKER_PACKAGES]
    assert sum(text.count(".settle") for text in texts) <= 8


def test_no_module_is_long() -> None:
    assert {path.name: lines([path]) for path in WRITTEN if lines([path]) > 550} == {}


def test_the_runtime_does_not_import_tensorflow() -> None:
    reached, left = set(), set((PACKAGE / "step" / "runtime").glob("*.py"))
    while left:
        reached |= left
        left = {used for path in left for used in imported(path)} - reached
    heavy = re.compile(r"^(import|from) (tensorflow|keras)\b", re.MULTILINE)
    assert [path.name for path in reached if heavy.search(path.read_text())] == []


def test_verification_uses_none_of_the_code_that_it_checks() -> None:
    """`early_adapter.py` only looks up private names."""
    reached, left = set(), {PACKAGE / "verify.py", *(PACKAGE / "verification").rglob("*.py")}
    while left:
        reached |= left
        left = {used for path in left for used in imported(path)} - reached
    checked = {path.name for path in reached if room(path) in WORKER_PACKAGES}
    assert checked == {"early_adapter.py"}


def test_the_control_plane_has_no_io_clock_lock_or_randomness() -> None:
    impure = re.compile(
        r"^\s*(import|from) (grpc|threading|time|socket|queue|random|concurrent|numpy)\b",
        re.MULTILINE,
    )
    pure = [*(PACKAGE / "control").glob("*.py"), PACKAGE / "step" / "runtime" / "step_machine.py"]
    assert [p.name for p in pure if impure.search(p.read_text())] == []
