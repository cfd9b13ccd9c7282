"""The beginning and the end of a worker that `processes.run_cluster` starts."""

from __future__ import annotations

import faulthandler
import json
import pathlib
import time
from collections.abc import Callable, Sequence
from typing import Any

from absl import app, flags


def run(measure: Callable[[], dict[str, Any]]) -> None:
    """Parses the flags, and writes what `measure` returns to where it is expected."""
    give_up_at = flags.DEFINE_float(
        "give_up_at", None, "time.time() when it prints its stacks and exits.", required=True
    )
    result_file = flags.DEFINE_string("result_file", None, "Where the result goes.", required=True)

    def main(argv: Sequence[str]) -> None:
        if len(argv) > 1:
            raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
        # The smallest delay keeps a deadline that has passed already from being an invalid one.
        faulthandler.dump_traceback_later(max(0.1, give_up_at.value - time.time()), exit=True)
        pathlib.Path(result_file.value).write_text(json.dumps(measure()))

    app.run(main)
