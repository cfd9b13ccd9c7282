"""The scripts and interruptions that `interruption_oracle.py` draws. Imports no TensorFlow."""

import dataclasses
import random

EXAMPLES, BATCH_SIZE = 72, 6
# Two and three workers divide a pass evenly, so its length does not depend on the options.
PASS_STEPS = EXAMPLES // BATCH_SIZE
MAX_STEPS = 100

RESUMES = ("sigterm", "sigkill")
RESTARTS = ("restart_chief", "restart_other")
# The keys are the classes of `interruption_callbacks.py`; the values are the forms of their state.
RATE_SETTERS = {
    "StepCounter": ("class", "init", "train_begin", "helper", "model"),
    "LambdaCallback": ("closure", "global"),
    "EpochCounter": ("",),
    "SavedCounter": ("",),
    "ReduceLROnPlateau": ("",),
    "LearningRateScheduler": ("",),
}
OBSERVERS = (
    *("NumpyAverage", "VariableAverage", "RecentSteps", "RecentEpochs"),
    *("LongHistory", "Stopwatch", "BestEpoch", "EpochLog", "LateSetting"),
)
PIPELINES = ("dataset", "records", "generated_examples", "generated_batches")
ATTRIBUTES = ("model_attribute", "layer_attribute")
GLOBALS = ("tf_in_scope", "tf_outside_scope", "keras_in_scope", "keras_outside_scope")


@dataclasses.dataclass(frozen=True)
class Draw:
    """A script, its job and one interruption.

    Attributes:
        interruption: One of `RESUMES` or `RESTARTS`.
        epoch: The epoch that is interrupted. It counts the epochs with steps, across `fit` calls.
        step: The interruption follows this step of that epoch; 0 is the first and -1 the last.
        absence: For how many steps, at least, a restarted worker is absent.
        rate: The callback that sets the learning rate; a key of `RATE_SETTERS`, or empty.
        counter: Where that callback keeps its step counter.
        hook: Whether step counters and `Annealer` act at the "begin" or the "end" of a batch.
        observers: Some of `OBSERVERS`.
        outside: The variable that scales a loss term; one of `ATTRIBUTES` or `GLOBALS`, or empty.
        model: "sequential", "functional", "subclassed", or "unbuilt" for one that `fit` builds.
        normalization: "frozen" or "trainable" batch normalization, "unfrozen" for the second `fit`
            only, or empty.
        random_layer: Whether the "pipeline" or the "model" has one of Keras' random layers;
            "python" for a sequential `map` with Python code instead.
        momentum: The momentum of SGD.
        seeded: Whether the script sets a seed.
        fits: The number of `fit` calls, 1 or 2.
        data: "arrays", "dataset", "records", "py_dataset" or "generator"; or a pipeline over a
            generator of "generated_examples" or "generated_batches".
        curriculum: Whether a callback selects the examples of a `PyDataset` or a `filter`.
        shuffle: Whether the examples are shuffled for each pass.
        repeat: Whether the input is endless.
        steps_per_epoch: The argument of `fit`.
        workers: The number of workers.
        option: "auto" for `worker_shares="auto"`, "whole_batches", or empty.
        save_freq: The argument of `BackupAndRestore`.
    """

    interruption: str
    epoch: int
    step: int
    absence: int = 1
    rate: str = ""
    counter: str = ""
    hook: str = "end"
    observers: tuple[str, ...] = ()
    outside: str = ""
    model: str = "sequential"
    normalization: str = ""
    random_layer: str = ""
    momentum: float = 0.0
    seeded: bool = True
    fits: int = 1
    data: str = "arrays"
    curriculum: bool = False
    shuffle: bool = False
    repeat: bool = False
    steps_per_epoch: int | None = None
    workers: int = 2
    option: str = ""
    save_freq: int | str = "epoch"

    def __str__(self) -> str:
        """Returns the Python expression for this draw, without the defaults."""
        values = [(field, getattr(self, field.name)) for field in dataclasses.fields(self)]
        given = [f"{field.name}={value!r}" for field, value in values if value != field.default]
        return f"Draw({', '.join(given)})".replace("'", '"')

    @property
    def epochs_per_fit(self) -> int:
        return 5 if self.fits == 1 else 3

    @property
    def victim(self) -> int | None:
        """The worker that is restarted."""
        return {"restart_chief": 0, "restart_other": self.workers - 1}.get(self.interruption)


def draw_from(seed: int) -> Draw:
    """Returns the draw of a seed. Consecutive seeds take turns with the four interruptions."""
    choose = random.Random(seed).choice
    interruption = (*RESUMES, *RESTARTS)[seed % 4]
    rate = choose(["", "StepCounter", "StepCounter", "LambdaCallback", *RATE_SETTERS])
    data = choose(["arrays", "py_dataset", "generator", "dataset", *PIPELINES])
    # A finite generator would be empty after its first pass.
    repeat = data == "generator" or (data in PIPELINES and choose([False, True]))
    lengths = [PASS_STEPS, 5, 8, 16]
    steps_per_epoch = choose(lengths if repeat else [None, None, *lengths])
    option = choose(["", "", "", "", "auto", "whole_batches"])
    # tf.data reads ahead, so a filter that changes within a pass has no single right result.
    may_teach = data == "py_dataset" or (data == "dataset" and steps_per_epoch is None)
    # New shares trace the step again, with the current setting.
    observers = [name for name in OBSERVERS if (name, option) != ("LateSetting", "auto")]
    return Draw(
        interruption=interruption,
        epoch=choose(range(5)),
        step=choose([0, -1, -1, *range(1, 7)]),
        absence=choose([1, 1, 3, 7, 14]) if interruption in RESTARTS else 1,
        rate=rate,
        counter=choose(RATE_SETTERS.get(rate, [""])),
        hook=choose(["begin", "end"]),
        observers=tuple(name for name in observers if choose(range(4)) == 0),
        outside=choose(["", "", "", *ATTRIBUTES, *ATTRIBUTES, *GLOBALS]),
        model=choose(["sequential", "functional", "subclassed", "unbuilt"]),
        normalization=choose(["", "frozen", "trainable", "unfrozen"]),
        random_layer=choose(["", "pipeline", "pipeline", "python", "model"]),
        momentum=choose([0.0, 0.5]),
        seeded=choose([False, True]),
        fits=choose([1, 2]),
        data=data,
        curriculum=may_teach and choose([False, True, True]),
        shuffle=choose([False, True]),
        repeat=repeat,
        steps_per_epoch=steps_per_epoch,
        workers=choose([2, 2, 3]),
        option=option,
        save_freq=choose(["epoch", 1, 3, 7]),
    )
