"""Performs one run for :mod:`tests.jepsen.__main__`: ``python -m tests.jepsen.inside FOLDER OPTIONS``."""

import json
import sys
from pathlib import Path

from tests.jepsen.options import Options
from tests.published.namespaces import leave_orphans_here
from tests.world.inside import run_here


def play(folder: Path, options: Options) -> int:
    # Import these modules here, because every child process would load them if they were at the top of the
    # file.
    from tests.jepsen import in_a_world, on_five_brokers
    from tests.jepsen.verdict import write

    return write((in_a_world if options.world else on_five_brokers).play(folder, options))


if __name__ == "__main__":
    folder, options = Path(sys.argv[1]), Options(**json.loads(sys.argv[2]))
    if options.isolated:
        leave_orphans_here()
    sys.exit(run_here(lambda: play(folder, options), isolated=options.isolated))
