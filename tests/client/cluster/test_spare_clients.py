"""Unpickled Logs, as Ray tasks receive them, reuse each other's connections but otherwise act as new."""

import pickle
from collections.abc import Iterator

import msgspec
import pytest
from waiting import PATIENCE_S

from raftlog import Log
from raftlog.client.cluster import process_client
from raftlog.client.work.retries import find_retry_topic, retry_topic_for
from raftlog.errors import AuthenticationFailed, RecordTooLarge
from raftlog.net import rpc_metadata
from raftlog.net.connection import RpcConnection
from tests.client.fake_cluster import lose_answer
from tests.client.real_world import TOPIC, RealWorld, wait_until


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[RealWorld]:
    monkeypatch.setattr(process_client, "SPARE_S", PATIENCE_S)
    monkeypatch.setattr(process_client, "_spare_clients", [])
    made = RealWorld()
    made.do(made.cluster.create, TOPIC)
    yield made
    for client in process_client._spare_clients:
        client.close()
    made.close()


def copy_of(log: Log) -> Log:
    return pickle.loads(pickle.dumps(log))


def send(log: Log, partition: int = 0, value: bytes = b"v") -> RpcConnection:
    """Send one record as a Ray task would, and return the connection that carried it."""
    with log.producer() as producer:
        producer.send(TOPIC, value, partition=partition)
    cluster = log._connected().cluster
    return cluster.route(cluster.cache.topics[TOPIC].partitions[partition])


def values_in(world: RealWorld) -> list[bytes]:
    with world.log.consumer(TOPIC) as consumer:
        return [record.value for record in consumer.records(until="end")]


def test_consecutive_tasks_share_a_connection_and_a_producer_id(world: RealWorld) -> None:
    connections = {send(copy_of(world.log)) for _ in range(3)}
    assert len(connections) == 1
    assert world.cluster.count(rpc_metadata.InitProducerRequest) == 1


def test_a_retry_on_a_reused_connection_writes_no_duplicate(world: RealWorld) -> None:
    world.cluster.faults.extend([None, lose_answer])
    for value in (b"a", b"b", b"c"):
        send(copy_of(world.log), value=value)
    assert values_in(world) == [b"a", b"b", b"c"]


def test_a_task_sees_a_partition_that_was_added_after_the_previous_task(world: RealWorld) -> None:
    send(copy_of(world.log))
    world.do(world.cluster.grow, TOPIC)
    send(copy_of(world.log), partition=1)


def test_a_task_sees_the_settings_of_a_recreated_topic(world: RealWorld) -> None:
    send(copy_of(world.log))
    world.do(world.cluster.delete, TOPIC)
    world.do(lambda: world.cluster.create(TOPIC, max_message_bytes=1000))
    with copy_of(world.log) as log, pytest.raises(RecordTooLarge):
        send(log, value=bytes(2000))


def test_a_task_finds_a_retry_topic_that_the_previous_task_has_listed(world: RealWorld) -> None:
    world.do(world.cluster.create, retry_topic_for("group", TOPIC))
    for _ in range(2):
        log = copy_of(world.log)
        found = log._call(find_retry_topic(log._connected().cluster, "group", TOPIC))
        assert found is not None


def test_closing_a_log_disconnects_only_that_log(world: RealWorld) -> None:
    send(copy_of(world.log))
    with copy_of(world.log) as first, copy_of(world.log) as second:
        connections = send(first), send(second)
        first.close()
        assert [each.closed for each in connections] == [True, False]


def test_a_log_with_another_secret_does_not_get_the_connections(world: RealWorld) -> None:
    send(copy_of(world.log))
    stranger = Log(msgspec.structs.replace(world.bootstrap, secret=b"another secret"))
    with copy_of(stranger) as log, pytest.raises(AuthenticationFailed):
        send(log)


def test_handles_that_were_left_open_are_closed_before_the_connections_are_reused(world: RealWorld) -> None:
    log = copy_of(world.log)
    connection, producer = send(log), log.producer(linger_ms=60_000)
    delivery = producer.send(TOPIC, b"left behind")
    with pytest.warns(ResourceWarning):
        del log, producer
    wait_until(lambda: bool(process_client._spare_clients))
    assert delivery.done()
    assert send(copy_of(world.log)) is connection


def test_only_unused_connections_expire(world: RealWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    connection = send(copy_of(world.log))
    log = copy_of(world.log)
    log._connected()._close_if_spare()  # The timer from the previous task fires.
    reused = send(log)
    assert reused is connection
    monkeypatch.setattr(process_client, "SPARE_S", 0)
    del log
    wait_until(lambda: connection.closed)
    assert not process_client._spare_clients
