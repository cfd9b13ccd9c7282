"""Runs `command.py`. The processes of a pool cannot import functions from a `__main__.py`."""

import sys

from .command import main

if __name__ == "__main__":
    sys.exit(main())
