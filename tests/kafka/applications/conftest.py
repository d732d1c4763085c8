"""Fixtures for the tests of applications."""

from collections.abc import Iterator

import pytest

from raftlog.testing import LocalCluster
from tests.kafka.live_topics import PARTITIONS, SOURCE, TARGET


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    """Start three brokers, with a topic that the application reads and one that it writes."""
    with LocalCluster(brokers=3, kafka=True) as cluster:
        cluster.log.create_topic(SOURCE, partitions=PARTITIONS)
        cluster.log.create_topic(TARGET)
        yield cluster
