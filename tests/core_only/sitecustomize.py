"""Python runs this first where this directory is on its path: it has the core dependencies only.

Keras imports what is set to None here if it is there, which is a quarter of the time that a program
takes to start.
"""

import gc
import os
import sys

sys.modules.update(dict.fromkeys(("pandas", "scipy", "sklearn")))
if "TF_CONFIG" in os.environ:
    sys.modules["matplotlib"] = None  # Commands other than workers may need it for `--plot`.
# Importing TensorFlow creates a million objects, which the default threshold would scan many times.
gc.set_threshold(50_000)

if address := os.environ.get("TF_SYNCDIST_TEST_FORK_SERVER"):
    import fork_on_import

    fork_on_import.install(address)
