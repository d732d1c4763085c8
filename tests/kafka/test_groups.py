"""Wire-level tests of the group requests, in every version."""

import uuid
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
from waiting import until

from raftlog.errors import StorageFull
from raftlog.kafka.coordinators import group_error
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client, encode, join, join_values, versions

TOPIC = "orders"


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(kafka=True) as cluster:
        cluster.log.create_topic(TOPIC, partitions=2)
        yield cluster


@pytest.fixture
def group(client: Client) -> str:
    """Provide a new group id, once its coordinator is ready."""
    name = f"g-{uuid.uuid4().hex}"
    until("the group has a coordinator", lambda: not client.ask("find_coordinator", 3, key=name).error_code)
    beat = partial(client.ask, "heartbeat", 4, group_id=name)
    until("the coordinator serves", lambda: beat().error_code.name == "unknown_member_id")
    return name


def sync(client: Client, group: str, joined: Any, assignment: bytes = b"all", version: int = 5) -> Any:
    return client.ask(
        "sync_group",
        version,
        group_id=group,
        generation_id=joined.generation_id,
        member_id=joined.member_id,
        protocol_type="consumer",
        protocol_name="range",
        assignments=[{"member_id": joined.member_id, "assignment": assignment}],
    )


def member(client: Client, group: str) -> dict[str, Any]:
    """Join and sync a group, and return the fields that identify the member in later requests."""
    joined = join(client, group)
    assert not sync(client, group, joined).error_code
    return {"group_id": group, "generation_id": joined.generation_id, "member_id": joined.member_id}


@pytest.mark.parametrize("version", versions("find_coordinator"))
def test_find_coordinator(cluster: LocalCluster, client: Client, version: int) -> None:
    answer = client.ask("find_coordinator", version, key="g", coordinator_keys=["g", "h"])
    host, port = cluster.kafka_servers.split(":")
    for each in [answer] if version < 4 else answer.coordinators:
        assert (each.error_code, each.node_id, each.host, each.port) == (0, 0, host, int(port))
    if version:
        answer = client.ask("find_coordinator", version, key_type=2, coordinator_keys=["g"])
        row = answer if version < 4 else answer.coordinators[0]
        assert row.error_code.name == "invalid_request"


@pytest.mark.parametrize("version", versions("join_group"))
def test_join_group(client: Client, group: str, version: int) -> None:
    joined = join(client, group, version)
    assert joined.leader == joined.member_id
    assert (joined.generation_id, joined.protocol_name) == (1, "range")
    assert [(each.member_id, each.metadata) for each in joined.members] == [(joined.member_id, b"mine")]
    refused = client.ask("join_group", version, **join_values(group, protocol_type="connect"))
    assert refused.error_code.name == "inconsistent_group_protocol"


@pytest.mark.parametrize("version", versions("sync_group"))
def test_sync_group(client: Client, group: str, version: int) -> None:
    joined = join(client, group)
    assert sync(client, group, joined, b"mine", version).assignment == b"mine"


@pytest.mark.parametrize("version", versions("heartbeat"))
def test_heartbeat(client: Client, group: str, version: int) -> None:
    me = member(client, group)
    assert not client.ask("heartbeat", version, **me).error_code
    late = client.ask("heartbeat", version, **me | {"generation_id": 0})
    assert late.error_code.name == "illegal_generation"
    assert client.ask("heartbeat", version, **me | {"group_id": ""}).error_code.name == "invalid_group_id"


@pytest.mark.parametrize("version", versions("leave_group"))
def test_leave_group(client: Client, group: str, version: int) -> None:
    me = member(client, group)
    names = [{"member_id": me["member_id"]}, {"member_id": "who"}]
    answer = client.ask("leave_group", version, group_id=group, member_id=me["member_id"], members=names)
    assert not answer.error_code
    if version >= 3:
        assert [each.error_code.name for each in answer.members] == ["none", "unknown_member_id"]
    assert client.ask("heartbeat", 4, **me).error_code.name == "unknown_member_id"


@pytest.mark.parametrize("version", versions("offset_commit"))
def test_offset_commit(cluster: LocalCluster, client: Client, group: str, version: int) -> None:
    me = member(client, group)
    me["generation_id_or_member_epoch"] = me.pop("generation_id")
    topic_id = uuid.UUID(hex=cluster.log.describe_topic(TOPIC).topic_id)
    offsets = [(0, 7, "note"), (1, 8, "x" * 5_000), (2, 9, None)]
    partitions = [
        {"partition_index": index, "committed_offset": offset, "committed_metadata": metadata}
        for index, offset, metadata in offsets
    ]
    topic = {"topic_id": topic_id} if version >= 10 else {"name": TOPIC}
    answer = client.ask("offset_commit", version, topics=[{**topic, "partitions": partitions}], **me)
    codes = [each.error_code.name for each in answer.topics[0].partitions]
    assert codes == ["none", "offset_metadata_too_large", "unknown_topic_or_partition"]
    (row,) = (each for each in cluster.log.describe_group(group).offsets if each.committed is not None)
    assert (row.topic, row.partition, row.committed, row.metadata) == (TOPIC, 0, 7, "note")


@pytest.mark.parametrize("version", versions("offset_fetch"))
def test_offset_fetch(cluster: LocalCluster, client: Client, group: str, version: int) -> None:
    cluster.log.commit_offsets(group, {(TOPIC, 1): 0})
    topic_id = uuid.UUID(hex=cluster.log.describe_topic(TOPIC).topic_id)
    topic = {"topic_id": topic_id} if version >= 10 else {"name": TOPIC}
    wanted = [{**topic, "partition_indexes": [0, 1]}]
    for topics, expected in ((wanted, [(0, -1), (1, 0)]), (None, [(1, 0)])):
        if topics is None and version < 2:
            continue
        values = (
            {"groups": [{"group_id": group, "topics": topics}]}
            if version >= 8
            else {"group_id": group, "topics": topics}
        )
        answer = client.ask("offset_fetch", version, **values)
        (row,) = (answer.groups[0] if version >= 8 else answer).topics
        assert [(each.partition_index, each.committed_offset) for each in row.partitions] == expected


def test_negative_offset_means_no_committed_offset(cluster: LocalCluster, client: Client, group: str) -> None:
    """KafkaJS commits negative offsets to reset a group, and to recover when an offset is out of range."""
    cluster.log.commit_offsets(group, {(TOPIC, 0): 5, (TOPIC, 1): 6})
    rows = [{"partition_index": 0, "committed_offset": -2}, {"partition_index": 1, "committed_offset": 7}]
    for _ in range(2):
        answer = client.ask(
            "offset_commit",
            5,
            group_id=group,
            generation_id_or_member_epoch=-1,
            topics=[{"name": TOPIC, "partitions": rows}],
        )
        assert [each.error_code.name for each in answer.topics[0].partitions] == ["none", "none"]
        found = cluster.log.describe_group(group).offsets
        assert {each.partition: each.committed for each in found if each.committed is not None} == {1: 7}


@pytest.mark.parametrize("version", versions("list_groups"))
def test_list_groups(cluster: LocalCluster, client: Client, group: str, version: int) -> None:
    member(client, group)
    native = f"native-{group}"
    with cluster.log.consumer(TOPIC, group=native) as consumer:
        until("the consumer has joined", lambda: consumer.poll(0.01) or native in cluster.log.groups())
        answer = client.ask("list_groups", version)
        found = {each.group_id: each for each in answer.groups}
        assert {found[group].protocol_type, found[native].protocol_type} == {"consumer"}
        if version >= 4:
            assert found[group].group_state == "Stable"
            answer = client.ask("list_groups", version, states_filter=["Dead"])
            assert not answer.groups
        if version >= 5:
            assert (found[group].group_type, found[native].group_type) == ("classic", "consumer")
            answer = client.ask("list_groups", version, types_filter=["consumer"])
            assert group not in {each.group_id for each in answer.groups}


@pytest.mark.parametrize("version", versions("describe_groups"))
def test_describe_groups(client: Client, group: str, version: int) -> None:
    me = member(client, group)
    answer = client.ask("describe_groups", version, groups=[group, "nobody"])
    found, missing = answer.groups
    assert (found.group_state, found.protocol_type, found.protocol_data) == ("Stable", "consumer", "range")
    (row,) = found.members
    assert (row.member_id, row.client_id, row.client_host) == (me["member_id"], "test", "/127.0.0.1")
    assert (row.member_metadata, row.member_assignment) == (b"mine", b"all")
    assert missing.group_state == "Dead"
    assert missing.error_code.name == ("group_id_not_found" if version >= 6 else "none")


@pytest.mark.parametrize("version", versions("delete_groups"))
def test_delete_groups(cluster: LocalCluster, client: Client, group: str, version: int) -> None:
    me = member(client, group)
    answer = client.ask("delete_groups", version, groups_names=[group, "nobody"])
    assert [each.error_code.name for each in answer.results] == ["non_empty_group", "group_id_not_found"]
    client.ask("leave_group", 5, group_id=group, members=[{"member_id": me["member_id"]}])
    assert not client.ask("delete_groups", version, groups_names=[group]).results[0].error_code
    assert group not in cluster.log.groups()


def test_offset_delete(cluster: LocalCluster, client: Client, group: str) -> None:
    cluster.log.commit_offsets(group, {(TOPIC, 1): 0})
    partitions = [{"partition_index": 1}, {"partition_index": 99}]
    topics = [{"name": name, "partitions": partitions} for name in (TOPIC, "nothing")]
    answer = client.ask("offset_delete", 0, group_id=group, topics=topics)
    codes = [row.error_code.name for each in answer.topics for row in each.partitions]
    assert codes == ["none"] + ["unknown_topic_or_partition"] * 3
    assert not cluster.log.describe_group(group).offsets
    answer = client.ask("offset_delete", 0, group_id="nobody", topics=topics)
    assert answer.error_code.name == "group_id_not_found"


def test_commit_without_valid_offsets_creates_no_group(
    cluster: LocalCluster, client: Client, group: str
) -> None:
    topics = [{"name": "nothing", "partitions": [{"partition_index": 0, "committed_offset": 1}]}]
    answer = client.ask("offset_commit", 9, group_id=group, generation_id_or_member_epoch=-1, topics=topics)
    assert answer.topics[0].partitions[0].error_code.name == "unknown_topic_or_partition"
    assert group not in cluster.log.groups()


def test_clients_get_a_retriable_error_while_the_coordinators_disk_is_full() -> None:
    assert group_error(StorageFull("full")).name == "coordinator_not_available"


def count_members(client: Client, group: str) -> int:
    return len(client.ask("describe_groups", 5, groups=[group]).groups[0].members)


def test_group_does_not_wait_for_a_disconnected_client(
    cluster: LocalCluster, client: Client, group: str
) -> None:
    """The second client's JoinGroup waits for the existing member, and is dropped when its connection
    closes.
    """
    me = member(client, group)
    other = Client(cluster.kafka_servers)
    other.send(encode("join_group", 3, **join_values(group)))
    until("the group has two members", lambda: count_members(client, group) == 2)
    other.close()
    until("the group has one member", lambda: count_members(client, group) == 1)
    rejoined = client.ask("join_group", 9, **join_values(group, me["member_id"]))
    assert len(rejoined.members) == 1
