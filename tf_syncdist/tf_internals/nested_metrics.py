"""Lists the metrics of a model, which Keras nests."""

from collections.abc import Iterator

import keras


def each_metric(metrics: list[keras.metrics.Metric]) -> Iterator[keras.metrics.Metric]:
    """Yields the innermost metrics."""
    for metric in metrics:
        # Keras wraps the metrics of `compile` in a single one.
        inner = getattr(metric, "metrics", None)
        yield from each_metric(inner) if inner else [metric]
