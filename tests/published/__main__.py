"""The entry point of ``python -m tests.published``."""

import sys

from tests.published.runner import main

sys.exit(main(sys.argv[1:]))
