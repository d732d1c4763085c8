"""The entry point of ``python -m simulator.year``."""

import logging
import os
import sys

from simulator.year.command import main

if os.environ.get("PYTHONHASHSEED") != "0":  # string hashes must not differ between runs
    os.execve(
        sys.executable,
        [sys.executable, "-m", "simulator.year", *sys.argv[1:]],
        {**os.environ, "PYTHONHASHSEED": "0"},
    )
logging.disable(logging.CRITICAL)
sys.exit(main(sys.argv[1:]))
