"""Runs real Kafka applications on three brokers, kills each broker, and checks the application's guarantee.

    python -m tests.kafka.applications [NAME...] [-- PYTEST_OPTION...]

The applications are installed from Maven Central and PyPI into the user's cache, which takes about 1 GB. The
tests need Java 25, Maven 3.10 and PostgreSQL's server. Flink 1.20 also needs JDK 17, in /usr/lib/jvm or in
``JAVA17_HOME``. The tests' files are not named ``test_*.py``, so that pytest collects them only through this
command.
"""

import argparse
import itertools
import shutil
import sys
from pathlib import Path

import pytest

TESTS = {
    "flink-1.20": "flink.py::TestFlink1",
    "flink-2.3": "flink.py::TestFlink2",
    "flink-event-time": "flink_event_time.py",
    "spark": "spark.py",
    "debezium": "debezium.py",
    "quix": "quix.py",
}


def main() -> int:
    own = list(itertools.takewhile(lambda argument: argument != "--", sys.argv[1:]))
    parser = argparse.ArgumentParser(
        "python -m tests.kafka.applications", description=__doc__.splitlines()[0]
    )
    parser.add_argument("names", nargs="*", metavar="NAME", help=f"{', '.join(TESTS)}; by default, all")
    names = parser.parse_args(own).names or list(TESTS)
    if unknown := [name for name in names if name not in TESTS]:
        parser.error(f"expected some of {', '.join(TESTS)}, got {', '.join(unknown)}")
    if set(names) != {"quix"} and shutil.which("mvn") is None:
        parser.error("mvn was not found: install Maven 3.10 and Java 25")
    tests = [str(Path(__file__).parent / TESTS[name]) for name in names]
    return pytest.main(["-v", *tests, *sys.argv[len(own) + 2 :]])


if __name__ == "__main__":
    sys.exit(main())
