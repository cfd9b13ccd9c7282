"""Finds out which values each tensor of a traced function is computed from."""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tf_syncdist.tf_internals import op_types, subgraphs


class Dependencies[Label]:
    """Propagates labels through a graph: a tensor gets the labels of all that it is computed from.

    Args:
        graph: The graph of a traced function.
        input_labels: The labels of `graph.inputs`.
        labels_of: Returns the labels that an operation adds to its outputs.

    Attributes:
        output_labels: The labels of `graph.outputs`.
        by_operation: For each type of operation, the labels that reach an operation of that type.
    """

    def __init__(
        self,
        graph: tf.Graph,
        input_labels: Sequence[frozenset[Label]],
        labels_of: Callable[[tf.Operation], frozenset[Label]],
    ) -> None:
        self.by_operation: dict[str, frozenset[Label]] = {}
        labels = {t.ref(): given for t, given in zip(graph.inputs, input_labels, strict=True)}
        for op in graph.get_operations():
            if op.type == "Placeholder":
                continue
            given = [labels.get(tensor.ref(), frozenset()) for tensor in op.inputs]
            if op.type in op_types.CALLS:
                inner = Dependencies(subgraphs.called_by(op)[0], given, labels_of)
                for name, reaching in inner.by_operation.items():
                    self._record(name, reaching)
                found = inner.output_labels
            else:
                operations = list(subgraphs.operations_of(op))
                merged = frozenset().union(*given, *map(labels_of, operations))
                for each in operations:
                    self._record(each.type, merged)
                found = given if op.type == "IdentityN" else [merged] * len(op.outputs)
            labels.update(zip((tensor.ref() for tensor in op.outputs), found, strict=True))
        self.output_labels: list[frozenset[Label]] = [
            labels.get(tensor.ref(), frozenset()) for tensor in graph.outputs
        ]

    def _record(self, name: str, labels: frozenset[Label]) -> None:
        self.by_operation[name] = self.by_operation.get(name, frozenset()) | labels
