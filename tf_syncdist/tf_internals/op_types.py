"""The table of TensorFlow's operation types from which all graph analyses take their facts."""

import re

# Operations that execute other graphs.
CALLS = ("PartitionedCall", "StatefulPartitionedCall")
CONDITIONS = ("If", "StatelessIf", "Case", "StatelessCase")
LOOPS = ("While", "StatelessWhile")
CONTAINERS = (*CALLS, *CONDITIONS, *LOOPS)
STATEFUL_CONTAINERS = ("If", "Case", "While", "StatefulPartitionedCall")

STATEFUL_PYTHON_CALLS = ("PyFunc", "EagerPyFunc")
PYTHON_CALLS = (*STATEFUL_PYTHON_CALLS, "PyFuncStateless")

# Operations that take a variable or a lookup table, and leave its value unchanged.
READS = (
    "DisableCopyOnRead",
    "ReadVariableOp",
    "ResourceGather",
    "ResourceGatherNd",
    "VarIsInitializedOp",
    "VariableShape",
    "_ReadVariablesOp",
    "LookupTableExportV2",
    "LookupTableFindV2",
    "LookupTableSizeV2",
)

ASSIGNMENTS = ("AssignAddVariableOp", "AssignSubVariableOp", "AssignVariableOp")

# Operations that draw each entry of a tensor independently; their first input is the shape. The
# value is the name of the distribution, or empty for integers.
STATEFUL_DRAWS = {
    "RandomStandardNormal": "normal",
    "RandomUniform": "uniform",
    "RandomUniformInt": "",
    "TruncatedNormal": "truncated_normal",
}
KEYED_DRAWS = {
    "StatelessRandomNormalV2": "normal",
    "StatelessRandomUniformV2": "uniform",
    "StatelessRandomUniformIntV2": "",
    "StatelessTruncatedNormalV2": "truncated_normal",
}
DRAWS = STATEFUL_DRAWS | KEYED_DRAWS

# The operations by which Keras' and TensorFlow's generators advance their state variables.
GENERATOR_UPDATES = ("AssignVariableOp", "RngReadAndSkip")

_RANDOM = re.compile(
    "Random|Multinomial|TruncatedNormal|CandidateSampler|SampleDistorted|StatelessShuffle"
    "|Stateful(Uniform|StandardNormal)"
)


def writes_variable(op_type: str) -> bool:
    return op_type in ASSIGNMENTS or op_type.startswith("Resource") and op_type not in READS


def writes_table(op_type: str) -> bool:
    return op_type.startswith("LookupTable") and op_type not in READS


def is_random(op_type: str) -> bool:
    """Returns whether an operation draws random numbers, from its own state or from a key."""
    return _RANDOM.search(op_type) is not None
