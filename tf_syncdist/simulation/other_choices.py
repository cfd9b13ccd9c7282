"""Implements `simulate --strategies` (sync or async) and `--model` (gradient priorities)."""

from collections.abc import Sequence

import numpy as np
from absl import flags

from tf_syncdist.simulation import asynchronous, comparison, laws, propagation

# Target loss as a fraction of the initial loss, and a noise level at which two workers miss it.
_TARGET, _NOISE = 0.05, 3.0

_STEPS = 300

# Simulated ratios of gradient transfer time to compute time.
_RATIOS = 2.0 ** np.arange(3, -3.5, -0.5)


def strategies(arguments: flags.FlagValues) -> None:
    """Prints which strategy is fastest with 4, 8, 16, ... workers."""
    most = arguments.workers or 64
    if most < 4:
        raise ValueError(f"Expected at least 4 --workers for --strategies. Received: {most}.")
    law = laws.law(arguments.law or "lognormal:0.3", arguments.nodes)
    names = list(asynchronous.STRATEGIES)
    lines = [["workers", *names, "fastest"]]
    fastest = {}
    workers = 4
    while workers <= most:
        seconds = law.sample(_STEPS, workers, np.random.default_rng(arguments.seed))
        times = {}
        for name, strategy in asynchronous.STRATEGIES.items():
            steps = asynchronous.steps_to_loss(strategy, workers, _NOISE, _TARGET, arguments.seed)
            took = asynchronous.step_seconds(strategy, seconds, arguments.exchange_seconds)
            times[name] = took * (steps or np.inf)
        fastest[workers] = min(times, key=times.__getitem__)
        lines.append([str(workers), *(f"{t:.1f}" for t in times.values()), fastest[workers]])
        workers *= 2
    print("seconds to reduce a noisy quadratic loss to 5 %, at each strategy's best learning rate")
    print(comparison.aligned(lines))


def priorities(arguments: flags.FlagValues) -> None:
    """Prints and plots the speed-up of `PriorityPropagation` for --model at each bandwidth."""
    import keras

    layers = propagation.layers_of(keras.models.load_model(arguments.model, compile=False))
    if not layers or arguments.workers == 1:
        raise ValueError(
            "Expected a model with trainable variables, and at least 2 machines (--workers). "
            f"Received: {len(layers)} layers with variables in {arguments.model!r}, "
            f"--workers={arguments.workers}."
        )
    machines, compute = arguments.workers or 2, arguments.compute_seconds
    bits = 32 * sum(int(np.prod(shape)) for layer in layers for shape in layer.shapes)
    bandwidths = [float(bits / 1e9 / (ratio * compute)) for ratio in _RATIOS]
    rows = []
    for gbps in bandwidths:
        plain, fast = (
            propagation.step_seconds(layers, compute, gbps, machines, order)
            for order in ("fifo", "priority")
        )
        rows.append((gbps, plain, fast, plain / fast))
    lines = [["Gb/s", "fifo", "priority", "speed-up"]]
    lines += [[f"{g:.3g}", f"{a:.3g} s", f"{b:.3g} s", f"{gain:.2f}"] for g, a, b, gain in rows]
    print(f"{arguments.model}: {bits / 32:,.0f} parameters, {machines} machines")
    print(comparison.aligned(lines))
    if arguments.plot:
        _draw(arguments.plot, [row[0] for row in rows], [row[3] for row in rows])


def _draw(path: str, gbps: Sequence[float], speed_ups: Sequence[float]) -> None:
    pyplot = comparison.check()
    figure, axes = pyplot.subplots(figsize=(6, 4))
    axes.semilogx(gbps, speed_ups, "o-")
    axes.set(xlabel="Gb/s", ylabel="speed-up of PriorityPropagation over FifoPropagation")
    axes.grid(which="both", alpha=0.3)
    figure.tight_layout()
    figure.savefig(path)
    pyplot.close(figure)
