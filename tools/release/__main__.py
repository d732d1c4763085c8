"""The ``python -m tools.release STEP`` command, which runs one step of ``make release``."""

import argparse
import signal
import sys

from tools.release import installs, packages, platforms, tagging
from tools.release.checkout import ReleaseError
from tools.release.description import repository_of


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tools.release", description="Run one step of a release.")
    parser.set_defaults(url="")
    steps = parser.add_subparsers(dest="step", required=True)
    for name, text in (
        ("check", "check that a release can begin"),
        ("packages", "build the wheel and the sdist in dist"),
    ):
        steps.add_parser(name, help=text).add_argument(
            "--url", default="", help="URL of the public repository"
        )
    rows = steps.add_parser("installs", help="test the packages in fresh environments")
    rows.add_argument(
        "rows",
        nargs="*",
        metavar="ROW",
        help="rows of the test matrix, such as 3.14-wheel or '*-upgrade' (default: all)",
    )
    unchanged = steps.add_parser("unchanged", help="check that the working tree is exactly this commit")
    unchanged.add_argument("commit")
    steps.add_parser("platforms", help="check that all dependencies have wheels for arm64 and macOS")
    steps.add_parser("tag", help="tag the last commit, and sign the tag if git has a signing key")
    steps.add_parser("earlier-tags", help="create the missing tags of earlier releases")
    given = parser.parse_args()
    # Handle SIGTERM like Ctrl-C, so that cleanup runs and no Ray processes are left behind.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        repository = repository_of(given.url) if given.url else None
        {
            "check": tagging.begin,
            "unchanged": lambda: tagging.check_unchanged(given.commit),
            "packages": lambda: packages.build(repository),
            "platforms": platforms.resolve,
            "installs": lambda: installs.try_rows(given.rows),
            "tag": tagging.tag,
            "earlier-tags": tagging.tag_earlier_releases,
        }[given.step]()
    except ReleaseError as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit(130)


if __name__ == "__main__":
    main()
