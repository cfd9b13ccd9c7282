"""Reads and restores the mutable lookup tables that the model's code refers to."""

from collections.abc import Mapping, Sequence

import numpy as np
import tensorflow as tf


class LookupTables:
    """Stores each table as two byte arrays, because its keys and values may be strings.

    Args:
        tables: The tables, in an order that is the same in every start of an unchanged script.
    """

    def __init__(self, tables: Sequence[tf.lookup.experimental.MutableHashTable] = ()) -> None:
        # With the count in the name, an edit that adds a table cannot mix up their contents.
        self._tables = {
            f"{type(table).__name__} from {table.key_dtype.name} to {table.value_dtype.name} "
            f"({number} of {len(tables)})": table
            for number, table in enumerate(tables, start=1)
        }

    def read(self) -> dict[str, np.ndarray]:
        with tf.init_scope():
            return {
                key: np.frombuffer(tf.io.serialize_tensor(tensor).numpy(), np.uint8)
                for name, table in self._tables.items()
                for key, tensor in zip(_keys_of(name), table.export(), strict=True)
            }

    def restore(self, stored: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
        """Replaces the tables' contents with the result of `read`; returns the other entries."""
        others = dict(stored)
        for name, table in self._tables.items():
            if others.keys() >= set(_keys_of(name)):
                keys, values = (others.pop(key).tobytes() for key in _keys_of(name))
                with tf.init_scope():
                    tf.raw_ops.LookupTableImportV2(
                        table_handle=table.resource_handle,
                        keys=tf.io.parse_tensor(keys, table.key_dtype),
                        values=tf.io.parse_tensor(values, table.value_dtype),
                    )
        return others


def _keys_of(name: str) -> tuple[str, str]:
    return f"keys of {name}", f"values of {name}"
