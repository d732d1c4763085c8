"""Quix Streams keeps a sum for each key exactly once, and restores its state from a changelog topic."""

import itertools
import json
from pathlib import Path

from raftlog.testing import LocalCluster
from tests.kafka.kafka_programs import running
from tests.kafka.live_topics import PARTITIONS, SOURCE, TARGET, feed_numbers, follow, kill_each_broker
from tests.kafka.other_languages import SOURCES, python_with


def test_sums_are_right_while_brokers_and_the_program_die(cluster: LocalCluster, tmp_path: Path) -> None:
    python, program = python_with("quixstreams==3.28.2"), SOURCES / "quix" / "running_sums.py"

    def start(state_directory: str):
        command = [python, program, cluster.kafka_servers, SOURCE, TARGET, state_directory]
        return running(command, tmp_path / "quix.txt")

    def numbers() -> list[int]:
        return [number for number, _ in results()]

    with feed_numbers(cluster.log) as feed, follow(cluster.log, TARGET, json.loads) as results:
        with start("state") as quix:
            kill_each_broker(cluster, lambda: feed.until_arrived(numbers, quix))
        with start("empty-state") as quix:
            feed.until_arrived(numbers, quix)
            feed.stop()
            feed.until_arrived(numbers, quix)
        for key in range(PARTITIONS):
            written = range(key, feed.count, PARTITIONS)
            expected = [list(pair) for pair in zip(written, itertools.accumulate(written), strict=True)]
            assert [pair for pair in results() if pair[0] % PARTITIONS == key] == expected
