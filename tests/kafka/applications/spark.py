"""Spark's Structured Streaming copies a topic: exactly once into files, and at least once into a topic."""

import json
from functools import cache
from pathlib import Path
from urllib.parse import unquote, urlsplit

from raftlog.testing import LocalCluster
from tests.kafka.kafka_programs import Programs
from tests.kafka.live_topics import SOURCE, TARGET, feed_numbers, follow, kill_each_broker

OPENED = [
    "java.lang",
    "java.lang.invoke",
    "java.net",
    "java.nio",
    "java.util",
    "sun.nio.ch",
    "sun.util.calendar",
]
JAVA_OPTIONS = ["-Xmx1g", *(f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in OPENED)]
"""The options that ``spark-submit`` would pass to Java, limited to those that these queries need."""


@cache
def lines_of(path: Path) -> list[str]:
    return path.read_text().splitlines()


def numbers_in_files(folder: Path) -> list[int]:
    """Read the files that the sink has committed. Its log lists them, after a line with the log's version."""
    entries = [line for batch in folder.glob("_spark_metadata/[0-9]*") for line in lines_of(batch)[1:]]
    files = {Path(unquote(urlsplit(json.loads(entry)["path"]).path)) for entry in entries}
    return [int(line) for file in files for line in lines_of(file)]


def test_both_sinks_keep_their_guarantees_while_brokers_and_spark_die(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    programs, files = Programs(tmp_path, "spark"), tmp_path / "files"
    arguments = "CopyQueries", cluster.kafka_servers, SOURCE, TARGET

    def in_both() -> set[int]:
        return set(in_topic()).intersection(numbers_in_files(files))

    with feed_numbers(cluster.log) as feed, follow(cluster.log, TARGET) as in_topic:
        with programs.start(*arguments, java_options=JAVA_OPTIONS) as spark:
            kill_each_broker(cluster, lambda: feed.until_arrived(in_both, spark))
        with programs.start(*arguments, java_options=JAVA_OPTIONS) as spark:
            feed.until_arrived(in_both, spark)
            feed.stop()
            feed.until_arrived(in_both, spark)
        assert sorted(numbers_in_files(files)) == list(range(feed.count))
        assert set(in_topic()) == set(range(feed.count))
