"""The ``python -m tools.release STEP`` command, which runs one step of ``make release``."""

from __future__ import annotations

import argparse
import signal
import sys

from tools.release import installs, packages, platforms, tagging
from tools.release.checkout import Refused
from tools.release.description import repository_of


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.release", description="Steps of a release.")
    parser.set_defaults(url="")
    steps = parser.add_subparsers(dest="step", required=True)
    for name, text in (("check", "whether a release can begin"), ("packages", "wheel and sdist, in dist")):
        steps.add_parser(name, help=text).add_argument("--url", default="", help="of the public repository")
    rows = steps.add_parser("installs", help="try the packages in new environments")
    rows.add_argument(
        "rows", nargs="*", metavar="ROW", help="such as 3.11-oldest-wheel or '3.14-*'; default: all"
    )
    steps.add_parser("needs", help="whether this machine and this clone have what the steps need")
    steps.add_parser("platforms", help="look for the wheels that arm64 and macOS need")
    steps.add_parser("figures", help="commit what the benchmarks have written")
    steps.add_parser("tag", help="tag the last commit, with a signature if git has a key")
    given = parser.parse_args()
    # Handle SIGTERM like Ctrl-C, so that cleanup runs and no Ray processes are left behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        repository = repository_of(given.url) if given.url else None
        {
            "check": tagging.begin,
            "needs": installs.check_needs,
            "figures": tagging.commit_figures,
            "packages": lambda: packages.build(repository),
            "platforms": platforms.resolve,
            "installs": lambda: installs.try_rows(given.rows),
            "tag": tagging.tag,
        }[given.step]()
    except Refused as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
