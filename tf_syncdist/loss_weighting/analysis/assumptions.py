"""What the analysis of a step has assumed about its layers, for `layer_test/` to test.

The analysis does not look into Keras' own layers, and has no rule for many operations in custom
ones. It assumes that both treat each example separately.
"""

import dataclasses
from collections.abc import Hashable
from typing import NamedTuple

from tf_syncdist.loss_weighting.analysis.values import Doubt


class Boundary(NamedTuple):
    """The inputs or the outputs of a layer.

    Attributes:
        layer: Identifies the layer; `None` stands for the step, whose outputs are what it gathers.
        is_input: Whether these are the inputs.
    """

    layer: Hashable
    is_input: bool = False


@dataclasses.dataclass
class LayerAssumptions:
    """The assumptions of one analysis.

    Attributes:
        dropped: For each boundary, a doubt that the analysis has dropped there.
        explained: The layers that are proven to combine or select examples, which the plan handles.
    """

    dropped: dict[Boundary, Doubt] = dataclasses.field(default_factory=dict)
    explained: set[Hashable] = dataclasses.field(default_factory=set)
