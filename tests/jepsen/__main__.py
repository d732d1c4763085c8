"""``python -m tests.jepsen``: Jepsen's clients use the Kafka port while brokers fail, and Jepsen's checker
examines their history.

The exit code is 0 if the history is valid and the run was conclusive, 1 otherwise, and 2 if a prerequisite is
missing.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

from tests.jepsen import jars
from tests.jepsen.options import Options
from tests.published.namespaces import INTERRUPTED
from tests.world.outside import can_isolate, interrupt_on_signals, run_in_folder

EXIT_MISSING = 2


def positive(text: str) -> int:
    if (number := int(text)) < 1:
        raise ValueError(text)
    return number


def parse(given: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.jepsen", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="which faults are drawn (1)")
    parser.add_argument("--seconds", type=positive, default=120, help="for how long faults begin (120)")
    parser.add_argument("--rate", type=positive, default=50, help="operations a second, at most (50)")
    parser.add_argument("--transactions", action="store_true", help="clients read and write in transactions")
    parser.add_argument("--subscribe", action="store_true", help="a group gives consumers their partitions")
    cluster = parser.add_mutually_exclusive_group()
    cluster.add_argument("--tls", action="store_true", help="brokers take no connection without TLS")
    cluster.add_argument(
        "--world", action="store_true", help="the cluster, faults and other clients are those of tests.world"
    )
    parser.add_argument(
        "--jars",
        type=Path,
        metavar="FOLDER",
        help=f"has Jepsen; otherwise Maven fetches it to {jars.cache()}",
    )
    parser.add_argument("--prepare", action="store_true", help="only fetch or examine what a run needs")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep histories and logs in a new folder")
    chosen = parser.parse_args(given)
    if chosen.keep is not None and chosen.keep.exists():
        parser.error(f"{chosen.keep} exists")
    if chosen.jars is not None and not chosen.jars.is_dir():
        parser.error(f"{chosen.jars} is no folder")
    return chosen


def main(given: Sequence[str]) -> int:
    chosen = parse(given)
    try:
        with interrupt_on_signals():
            found = jars.find(chosen.jars)
    except jars.Missing as error:
        print(error, file=sys.stderr)
        return EXIT_MISSING
    except KeyboardInterrupt:
        return INTERRUPTED
    if chosen.prepare:
        return 0
    options = Options(
        jars=str(found),
        seed=chosen.seed,
        seconds=chosen.seconds,
        rate=chosen.rate,
        transactions=chosen.transactions,
        subscribe=chosen.subscribe,
        tls=chosen.tls,
        world=chosen.world,
        isolated=chosen.world and can_isolate(),
    )
    told = json.dumps(asdict(options))
    return run_in_folder("tests.jepsen.inside", chosen.keep, told, isolated=options.isolated)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
