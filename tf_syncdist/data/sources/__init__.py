"""Implements `whole_batches=True`: each worker runs the input pipeline on its part of the source.

`source_planner.py` finds where to cut a pipeline, and `part_builder.py` builds one worker's copy.
`batch_pieces.py` splits its batches over consecutive steps. In `fit`, `piece_reader.py` weights the
pieces by the sizes on which the workers agree in `step_sizes.py`.
"""
