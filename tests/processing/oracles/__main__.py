"""Runs random windows and joins: ``python -m tests.processing.oracles --first N --count 300``."""

import argparse
import logging
import sys
import time
import traceback

import pytest

from tests.processing.oracles.scenario import Scenario


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.processing.oracles", description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of seeds")
    parser.add_argument("--verbose", action="store_true", help="show the workers' logs and whole tracebacks")
    options = parser.parse_args()
    if not options.verbose:
        logging.disable(logging.ERROR)

    failed = []
    for seed in range(options.first, options.first + options.count):
        story: list[str] = []
        scenario = Scenario(seed, story.append)
        began = time.process_time()
        try:
            totals = scenario.run()
        except Exception, pytest.fail.Exception:  # noqa: BLE001 (it is reported, and the next seed runs)
            failed.append(seed)
            print(*story, traceback.format_exc(None if options.verbose else -2), sep="\n", flush=True)
        else:
            counts = ", ".join(f"{count:,} {name}" for name, count in totals.items())
            print(f"seed {seed}: {scenario.kind}, {counts}, {time.process_time() - began:.1f} s", flush=True)
    print(f"failed seeds: {failed}" if failed else f"all {options.count} seeds passed")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
