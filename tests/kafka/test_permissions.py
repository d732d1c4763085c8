"""Every version of every request is rejected if any of the permissions that it needs is missing."""

import uuid
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

import pytest
from kio.schema.errors import ErrorCode
from waiting import PATIENCE_S, until

from raftlog.kafka.apis import APIS
from raftlog.kafka.entities import API_KEYS
from raftlog.record.codec import encode_batch
from raftlog.security.acls import Acl, Operation, Pattern, Permission, Resource
from raftlog.security.users import ANONYMOUS
from raftlog.testing import LocalCluster
from tests.kafka.acl_kit import acl, denial, set_acls
from tests.kafka.kafka_kit import Client, codes_in, decode, encode, is_refused
from tests.kafka.permission_table import GROUP, NAMES, TOPIC, TRANSACTION, values_of
from tools.reference.permission_needs import (
    ALTER_CLUSTER,
    DESCRIBE_TOPIC,
    NEEDS,
    READ_GROUP,
    READ_TOPIC,
    WRITE_TOPIC,
    WRITE_TRANSACTION,
    Need,
)


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """Provide a cluster with a topic, a group and a transactional id."""
    with LocalCluster(kafka=True) as cluster, Client(cluster.kafka_servers) as client:
        cluster.log.create_topic(TOPIC)
        for kind, name in enumerate((GROUP, TRANSACTION)):
            assert not client.ask("find_coordinator", 2, key=name, key_type=kind).error_code
        offsets = [{"name": TOPIC, "partitions": [{"partition_index": 0, "committed_offset": 0}]}]
        none = {"generation_id_or_member_epoch": -1, "member_id": ""}
        client.ask("offset_commit", 8, group_id=GROUP, **none, topics=offsets)
        producer = {"transactional_id": TRANSACTION, "transaction_timeout": timedelta(minutes=1)}
        producer |= {"producer_id": -1, "producer_epoch": -1}
        until(
            "the client gets a producer id",
            lambda: not client.ask("init_producer_id", 3, **producer).error_code,
        )
        yield cluster


def test_the_permission_table_covers_every_request() -> None:
    assert {api.name for api in APIS.values()} == NEEDS.keys()


@pytest.mark.slow_cases("metadata")
@pytest.mark.parametrize("name", [name for name in NEEDS if not name.startswith("sasl")])
def test_a_request_needs_permissions(cluster: LocalCluster, name: str) -> None:
    api, needs = APIS[API_KEYS[name]], NEEDS[name]
    topic_id = uuid.UUID(hex=cluster.log.describe_topic(TOPIC).topic_id)
    allowed = [acl(need) for need in needs]

    def ask() -> Iterator[Any]:
        with Client(cluster.kafka_servers) as client:
            for version in range(api.lowest, api.highest + 1):
                yield client.ask(name, version, **values_of(api, version, topic_id))

    set_acls(cluster, *allowed)
    for response in ask():
        assert not any(is_refused(response, need) for need in needs)
    for need in needs:
        for acls in (
            [each for each in allowed if each != acl(need)],
            [*allowed, denial(need)],
        ):
            set_acls(cluster, *acls)
            assert all(is_refused(response, need) for response in ask())


def renamed(value: Any) -> Any:
    """Return a request's values with each resource name replaced by one that does not exist."""
    if isinstance(value, str):
        return {name: f"no-{name}" for name in NAMES.values()}.get(value, value)
    if isinstance(value, list):
        return [renamed(each) for each in value]
    return {name: renamed(each) for name, each in value.items()} if isinstance(value, dict) else value


@pytest.mark.slow_cases("metadata")
@pytest.mark.parametrize("name", [name for name, needs in NEEDS.items() if needs])
def test_forbidden_and_nonexistent_resources_are_indistinguishable(
    cluster: LocalCluster, client: Client, name: str
) -> None:
    set_acls(cluster)
    api = APIS[API_KEYS[name]]
    for version in range(api.lowest, api.highest + 1):
        values = values_of(api, version, uuid.UUID(int=1))
        if "UUID" not in repr(values):  # Topic ids are not secret, so requests that use them are skipped.
            missing = repr(client.ask(name, version, **renamed(values)))
            assert missing.replace("no-", "") == repr(client.ask(name, version, **values))


@pytest.mark.slow
def test_no_response_names_a_topic_that_the_client_may_not_see(cluster: LocalCluster) -> None:
    """Error messages must not name the topic either. This also holds if the topic is used by a group or a
    transaction that the client may see, or if its name collides with one that the client tries to create.
    """
    secret, collides = "secret.merger", "secret_merger"
    set_acls(cluster)
    cluster.log.create_topic(secret, exist_ok=True)
    set_acls(cluster, *(acl(Need(Operation.ALL, each)) for each in (Resource.TOPIC, Resource.GROUP)))
    with cluster.log.consumer(secret, TOPIC, group=f"{GROUP}-of-others") as consumer:
        consumer.poll(timeout=0)
        producer = cluster.log.producer(transactional_id=f"{TRANSACTION}-of-others")
        with producer, producer.transaction() as transaction, Client(cluster.kafka_servers) as client:
            transaction.send(secret, b"a").result()
            allowed = [
                Acl(resource, "*", Pattern.LITERAL, ANONYMOUS, "*", Operation.ALL, Permission.ALLOW)
                for resource in (Resource.GROUP, Resource.TRANSACTIONAL_ID)
            ]
            creation = Acl(
                Resource.TOPIC, collides, Pattern.LITERAL, ANONYMOUS, "*", Operation.CREATE, Permission.ALLOW
            )
            set_acls(cluster, *allowed, creation)
            topic_id = uuid.UUID(hex=cluster.log.describe_topic(secret).topic_id)
            for name in NEEDS:
                api = APIS[API_KEYS[name]]
                if name.startswith("sasl"):
                    continue
                for version in range(api.lowest, api.highest + 1):
                    values = _of_others(values_of(api, version, topic_id), collides)
                    assert secret not in repr(client.ask(name, version, **values)), name


def _of_others(value: Any, topic: str) -> Any:
    """Return a request's values, changed to name ``topic`` and another user's group and transaction."""
    if isinstance(value, str):
        names = {GROUP: f"{GROUP}-of-others", TRANSACTION: f"{TRANSACTION}-of-others", TOPIC: topic}
        return names.get(value, value)
    if isinstance(value, list):
        return [_of_others(each, topic) for each in value]
    if isinstance(value, dict):
        return {name: _of_others(each, topic) for name, each in value.items()}
    return value


def test_responses_list_the_clients_authorized_operations(cluster: LocalCluster, client: Client) -> None:
    def topic_operations() -> int:
        wanted = {"include_topic_authorized_operations": True, "topics": [{"name": TOPIC}]}
        (topic,) = client.ask("metadata", 12, **wanted).topics
        (same,) = client.ask("describe_topic_partitions", 0, topics=[{"name": TOPIC}], cursor=None).topics
        assert topic.topic_authorized_operations == same.topic_authorized_operations
        return int(topic.topic_authorized_operations)

    def cluster_operations() -> int:
        wanted = {"include_cluster_authorized_operations": True}
        found = client.ask("describe_cluster", 1, **wanted, endpoint_type=1).cluster_authorized_operations
        assert client.ask("metadata", 10, **wanted, topics=[]).cluster_authorized_operations == found
        return int(found)

    def group_operations() -> int:
        (group,) = client.ask("describe_groups", 5, groups=[GROUP], include_authorized_operations=True).groups
        return int(group.authorized_operations)

    def bits(*operations: Operation) -> int:
        return sum(1 << operation for operation in operations)

    set_acls(cluster, acl(WRITE_TOPIC), acl(READ_GROUP), acl(ALTER_CLUSTER))
    assert topic_operations() == bits(Operation.WRITE, Operation.DESCRIBE)
    assert group_operations() == bits(Operation.READ, Operation.DESCRIBE)
    assert cluster_operations() == bits(Operation.ALTER, Operation.DESCRIBE)
    create = Need(Operation.CREATE, Resource.CLUSTER)
    set_acls(cluster, acl(DESCRIBE_TOPIC), acl(create))
    assert topic_operations() == bits(Operation.DESCRIBE)
    assert group_operations() == -(2**31), "without DESCRIBE on the group, its operations should be left out"
    assert cluster_operations() == 0, "without DESCRIBE on the cluster, no operations should be listed"
    everything = [Need(Operation.ALL, resource) for resource in NAMES]
    set_acls(cluster, *map(acl, everything))
    assert topic_operations() == 0b1101_1111_1000
    assert group_operations() == 0b1101_0100_1000
    assert cluster_operations() == 0b1_1111_1010_0000


@pytest.mark.parametrize("resource", [Resource.TOPIC, Resource.CLUSTER])
def test_topics_are_auto_created_only_with_create_permission(
    cluster: LocalCluster, client: Client, resource: Resource
) -> None:
    def ask(name: str) -> str:
        (topic,) = client.ask("metadata", 12, topics=[{"name": name}], allow_auto_topic_creation=True).topics
        return str(topic.error_code.name)

    name = f"{TOPIC}-{resource.name}"
    set_acls(cluster, acl(DESCRIBE_TOPIC))
    assert ask(name) == "topic_authorization_failed"
    assert name not in cluster.log.topics()
    set_acls(cluster, acl(DESCRIBE_TOPIC), acl(Need(Operation.CREATE, resource)))
    until("the topic exists", lambda: ask(name) == "none")
    made = {"num_partitions": 1, "replication_factor": 1, "assignments": [], "configs": []}
    asked = {"topics": [{"name": f"{name}-2", **made}], "timeout": timedelta(seconds=60)}
    (created,) = client.ask("create_topics", 7, **asked).topics
    assert (created.error_code, created.num_partitions) == (ErrorCode.none, -1), (
        "the response should hide the new topic's settings from this client"
    )
    assert created.topic_config_error_code == ErrorCode.topic_authorization_failed


def test_idempotent_producers_need_a_topic_to_write_to(cluster: LocalCluster, client: Client) -> None:
    def ask() -> tuple[str, bool]:
        none = {"transactional_id": None, "producer_id": -1, "producer_epoch": -1}
        answer = client.ask("init_producer_id", 4, **none)
        return answer.error_code.name, answer.producer_id >= 0

    set_acls(cluster, acl(READ_TOPIC), acl(WRITE_TRANSACTION))
    assert ask() == ("cluster_authorization_failed", False)
    set_acls(cluster, acl(WRITE_TOPIC))
    assert ask() == ("none", True)
    set_acls(cluster, acl(Need(Operation.IDEMPOTENT_WRITE, Resource.CLUSTER)))
    assert ask() == ("none", True)


def test_waiting_fetch_ends_when_its_permission_is_revoked(cluster: LocalCluster, client: Client) -> None:
    set_acls(cluster, acl(READ_TOPIC))
    (replica,) = (each for each in cluster._brokers[0].replicas if each.log.spec.topic == TOPIC)
    fetch = {"partition": 0, "fetch_offset": replica.machine.next_offset, "partition_max_bytes": 1000}
    wanted = {"max_wait": timedelta(seconds=PATIENCE_S), "min_bytes": 1, "max_bytes": 1000}
    client.send(
        encode("fetch", 12, 1, **wanted, session_epoch=-1, topics=[{"topic": TOPIC, "partitions": [fetch]}])
    )
    until("the client waits for records", lambda: replica.readers_waiting)
    set_acls(cluster)
    with cluster.log.producer() as producer:
        producer.send(TOPIC, b"secret").result()
    _, answer = decode("fetch", 12, client.receive())
    (row,) = answer.responses[0].partitions
    assert (row.error_code, row.records or b"") == (ErrorCode.topic_authorization_failed, b"")


def test_regex_subscribers_get_only_topics_that_they_may_see(cluster: LocalCluster, client: Client) -> None:
    names = ("seen", "also-seen", "unseen")
    ids = {}
    for name in names:
        cluster.log.create_topic(name)
        ids[uuid.UUID(hex=cluster.log.describe_topic(name).topic_id)] = name
    epoch, assigned = 0, set[str]()

    def beat(**values: Any) -> Any:
        nonlocal epoch, assigned
        member = {"group_id": f"{GROUP}-2", "member_id": "m", "member_epoch": epoch}
        member |= {"rebalance_timeout": timedelta(minutes=1), "subscribed_topic_names": None}
        owned = [{"topic_id": each, "partitions": [0]} for each, name in ids.items() if name in assigned]
        answer = client.ask("consumer_group_heartbeat", 1, **member, topic_partitions=owned, **values)
        assert not answer.error_code, answer
        epoch = answer.member_epoch
        if answer.assignment is not None:
            assigned = {ids[row.topic_id] for row in answer.assignment.topic_partitions}
        return assigned

    def see(name: str) -> Acl:
        return Acl(
            Resource.TOPIC, name, Pattern.LITERAL, ANONYMOUS, "*", Operation.DESCRIBE, Permission.ALLOW
        )

    set_acls(cluster, acl(READ_GROUP), see("seen"))
    assert beat(subscribed_topic_regex=".*seen") == {"seen"}
    set_acls(cluster, acl(READ_GROUP), see("seen"), see("also-seen"))
    until("the second topic is assigned", lambda: beat() == {"seen", "also-seen"})
    set_acls(cluster, acl(READ_GROUP), see("also-seen"))
    until("the first topic is revoked", lambda: beat() == {"also-seen"})
    (group,) = client.ask("consumer_group_describe", 1, group_ids=[f"{GROUP}-2"]).groups
    assert group.members[0].subscribed_topic_regex == ".*seen"
    set_acls(cluster, acl(READ_GROUP))
    (group,) = client.ask("consumer_group_describe", 1, group_ids=[f"{GROUP}-2"]).groups
    assert (group.error_code, group.members) == (ErrorCode.topic_authorization_failed, ())


def test_lists_leave_out_topics_that_the_client_may_not_see(cluster: LocalCluster, client: Client) -> None:
    def names() -> set[str]:
        (offsets,) = client.ask("offset_fetch", 8, groups=[{"group_id": GROUP, "topics": None}]).groups
        listed = client.ask("describe_topic_partitions", 0, topics=[], cursor=None).topics
        described = client.ask("metadata", 12, topics=None).topics
        assert {each.name for each in listed} == {each.name for each in described}
        return {each.name for each in (*offsets.topics, *described)}

    set_acls(cluster, acl(READ_GROUP))
    assert names() == set()
    set_acls(cluster, acl(READ_GROUP), acl(DESCRIBE_TOPIC))
    assert TOPIC in names()


def test_topic_id_does_not_reveal_the_name_of_a_forbidden_topic(
    cluster: LocalCluster, client: Client
) -> None:
    topic = {"name": None, "topic_id": uuid.UUID(hex=cluster.log.describe_topic(TOPIC).topic_id)}
    set_acls(cluster)
    for name, version, values in (
        ("metadata", 12, {"topics": [topic]}),
        ("delete_topics", 6, {"topics": [topic], "timeout": timedelta(seconds=9)}),
    ):
        answer = repr(client.ask(name, version, **values))
        assert "topic_authorization_failed" in answer
        assert TOPIC not in answer


def test_describe_permission_does_not_allow_deleting_topics(cluster: LocalCluster, client: Client) -> None:
    set_acls(cluster, acl(DESCRIBE_TOPIC))
    names = [TOPIC, f"{TOPIC}-that-does-not-exist"]
    answer = client.ask("delete_topics", 5, topic_names=names, timeout=timedelta(seconds=9))
    assert [each.error_code.name for each in answer.responses] == [
        "topic_authorization_failed",
        "unknown_topic_or_partition",
    ]


def test_permitted_part_of_a_request_is_served(cluster: LocalCluster, client: Client) -> None:
    cluster.log.create_topic("open")
    own = Acl(Resource.TOPIC, "open", Pattern.LITERAL, ANONYMOUS, "*", Operation.ALL, Permission.ALLOW)
    set_acls(cluster, own, acl(READ_GROUP), acl(WRITE_TRANSACTION))
    both, timeout = (TOPIC, "open"), {"timeout": timedelta(seconds=60)}
    data = [{"index": 0, "records": encode_batch([b"x"], None, 5)}]
    written = client.ask(
        "produce", 9, **timeout, acks=-1, topic_data=[{"name": each, "partition_data": data} for each in both]
    )
    assert [*codes_in(written)] == ["topic_authorization_failed", "none"]
    wanted = [{"partition": 0, "fetch_offset": 0, "partition_max_bytes": 1000}]
    read = client.ask(
        "fetch", 11, max_bytes=1000, topics=[{"topic": each, "partitions": wanted} for each in both]
    )
    assert [*codes_in(read)] == ["none", "topic_authorization_failed", "none"]
    assert read.responses[1].partitions[0].records
    offsets = [{"partition_index": 0, "committed_offset": 1}]
    committed = client.ask(
        "offset_commit",
        8,
        group_id=f"{GROUP}-3",
        generation_id_or_member_epoch=-1,
        topics=[{"name": each, "partitions": offsets} for each in both],
    )
    assert [*codes_in(committed)] == ["topic_authorization_failed", "none"]
    transaction = {"transactional_id": TRANSACTION, "producer_id": 1, "producer_epoch": 0}
    transaction["topics"] = [{"name": each, "partitions": [0]} for each in both]
    added = client.ask(
        "add_partitions_to_txn", 3, **{f"v3_and_below_{name}": each for name, each in transaction.items()}
    )
    assert [*codes_in(added)] == ["topic_authorization_failed", "operation_not_attempted"]
