"""Fixtures for all tests of the Kafka listener."""

from collections.abc import Iterator

import pytest
from waiting import until

from raftlog.testing import LocalCluster
from tests.kafka.abandoned_sockets import close_abandoned_sockets
from tests.kafka.kafka_kit import Client

close_abandoned_sockets()  # This works around a socket leak in kafka-python.


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Provide a cluster with a four-partition topic "orders", whose group coordinators are ready."""
    with LocalCluster(kafka=True) as cluster, Client(cluster.kafka_servers) as client:
        until("groups have coordinators", lambda: not client.ask("find_coordinator", 3, key="g").error_code)
        cluster.log.create_topic("orders", partitions=4)
        yield cluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[Client]:
    with Client(cluster.kafka_servers) as client:
        # Send a first request, because the broker closes connections that stay silent at the start.
        client.ask("api_versions", 0)
        yield client
