"""Checks generated schemas: ``python -m tests.schemas.generated --first-seed 1 --schemas 2000``.

Each seed gives one schema of each format, with values. The command prints each failure with its seed, and
then what it has checked. Its exit code is 1 if anything has failed. It needs no Ray.
"""

import argparse
import sys
import traceback
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from raftlog.testing import LocalCluster
from tests.schemas.generated.checks import FORMATS, TABLES, Loader, check_copy


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.schemas.generated", description=__doc__)
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--schemas", type=int, default=100, help="how many schemas of each format to draw")
    parser.add_argument("--formats", nargs="+", choices=FORMATS, default=[*FORMATS])
    parser.add_argument("--tables", nargs="*", choices=TABLES, default=TABLES, help="without a name: none")
    parser.add_argument("--verbose", action="store_true", help="show the schema and traceback of a failure")
    options = parser.parse_args()

    counts = {name: Counter[str]() for name in options.formats}
    with ExitStack() as stack:
        loader = None
        if options.tables:
            folder = Path(stack.enter_context(TemporaryDirectory(prefix="generated-schemas-")))
            cluster = stack.enter_context(LocalCluster(data_dir=str(folder / "broker")))
            loader = Loader(cluster.log, folder)
        for seed in range(options.first_seed, options.first_seed + options.schemas):
            for name in options.formats:
                _check(name, seed, loader, options, counts[name])

    for name, found in counts.items():
        print(f"{name}: " + ", ".join(f"{count:,} {what}" for what, count in sorted(found.items())))
    failures = sum(found["failures"] for found in counts.values())
    print(f"{options.schemas:,} schemas of each format from seed {options.first_seed}: {failures} failed")
    return int(failures > 0)


def _check(
    name: str, seed: int, loader: Loader | None, options: argparse.Namespace, counts: Counter[str]
) -> None:
    case = FORMATS[name](seed)
    try:
        check_copy(case, counts)
        if loader is not None:
            loader.check(case, tuple(options.tables), counts)
    except Exception as error:  # noqa: BLE001 - any error is a finding, and the other seeds must still run
        counts["failures"] += 1
        print(
            f"FAILED --formats {name} --first-seed {seed}: {type(error).__name__}: {error!s:.1000}",
            flush=True,
        )
        if options.verbose:
            print(case.text)
            traceback.print_exc()


if __name__ == "__main__":
    sys.exit(main())
