"""Share groups give a user no access to the queues and records of other users."""

from collections.abc import Iterator

import pytest

from raftlog.broker.requests import queue_admin_requests, queue_permissions
from raftlog.config import BrokerConfig
from raftlog.kafka import settings, share_sessions
from raftlog.kafka.dead_letters import ACCEPTS_DEAD_LETTERS
from raftlog.net.rpc_metadata import MetadataRequest
from raftlog.net.rpc_queues import OPEN, AlterQueueRequest
from raftlog.security.acls import Operation, Resource
from raftlog.security.users import ANONYMOUS, Client
from tests.broker.broker_kit import TOPIC, World
from tests.broker.queues.queue_kit import put
from tests.broker.users_kit import acl, set_acls
from tests.kafka.kafka_kit import LETTERS, letters
from tests.kafka.share_kit import GROUP, REJECT, Member, read, set_group

READ, WRITE, DESCRIBE = Operation.READ, Operation.WRITE, Operation.DESCRIBE


@pytest.fixture
def world() -> Iterator[World]:
    with World(1, config=BrokerConfig(kafka_port=9092, internal_partitions=1)) as world:
        world.call(world.dial(0), MetadataRequest(["__groups", "__transactions"]))
        world.until(lambda: all(each.node.serving for each in world.broker(0).replicas))
        yield world


def allow(operation, resource, name, user=ANONYMOUS):
    return acl(operation, resource, name, principal=user)


def reader(user, group=GROUP):
    return allow(READ, Resource.TOPIC, TOPIC, user), allow(READ, Resource.GROUP, group, user)


def member_as(world, user, member_id=""):
    """Return a member whose connection is treated as logged in as ``user``."""
    before = set(world.broker(0).kafka.connections)
    member = Member(world, 0, member_id)
    ask(member, "api_versions", 0)
    (connection,) = set(world.broker(0).kafka.connections) - before
    connection._session.client = Client(user, connection._session.host)
    return member


def ask(member, name, version, **values):
    return member._run(member.client.call(name, version, **values))


def open_queue(world, topic=TOPIC, group=GROUP):
    topic_id = world.broker(0).image.topics[topic].topic_id
    world.call(world.dial(0), AlterQueueRequest(topic_id, 0, group, OPEN))
    return world.broker(0).replicas.partition(topic_id, 0).machine.queues.by_group


def test_deleting_a_group_needs_permission_for_all_its_queues(world):
    world.create("payments")
    own, others = open_queue(world), open_queue(world, "payments")
    rights = *reader(ANONYMOUS), allow(Operation.DELETE, Resource.GROUP, GROUP)
    set_acls(world.cluster, *rights)
    tool = Member(world, 0)
    (result,) = ask(tool, "delete_groups", 2, groups_names=[GROUP]).results
    assert result.error_code.name == "topic_authorization_failed"
    assert (list(own), list(others)) == ([GROUP], [GROUP])
    set_acls(world.cluster, *rights, allow(READ, Resource.TOPIC, "payments"))
    assert not ask(tool, "delete_groups", 2, groups_names=[GROUP]).results[0].error_code
    assert (own, others) == ({}, {})


@pytest.mark.quick_cases("copy_record_enable-3-values2")
@pytest.mark.parametrize(("operation", "values"), [(None, []), (DESCRIBE, [None]), (READ, [b"0"])])
@pytest.mark.parametrize("setting", ["topic_name", "copy_record_enable"])
def test_dead_letters_reveal_nothing_that_their_requester_may_not_read(world, setting, operation, values):
    world.create(LETTERS, config={ACCEPTS_DEAD_LETTERS: "true"})
    wanted = {
        "errors_deadletterqueue_topic_name": LETTERS,
        "errors_deadletterqueue_copy_record_enable": "true",
    }
    set_group(world, share_auto_offset_reset="earliest", **wanted)
    rights = [allow(Operation.ALTER_CONFIGS, Resource.GROUP, GROUP), *reader("User:ann")]
    rights.append(allow(WRITE, Resource.TOPIC, LETTERS))
    set_acls(world.cluster, *rights, *([allow(operation, Resource.TOPIC, TOPIC)] if operation else []))
    set_group(world, **{name: value for name, value in wanted.items() if name.endswith(setting)})
    put(world, 0, 1)
    ann = member_as(world, "User:ann")
    assert ann.fetch().acquired == [(0, 0, 1)]
    assert ann.acknowledge({(0, 0): [REJECT]}) == "none"
    assert [each.value for each in letters(world)] == values


@pytest.mark.parametrize(
    ("setting", "value", "values"), [("topic.name", LETTERS, []), ("copy.record.enable", "true", [None])]
)
def test_dead_letters_need_a_requester_who_may_write_to_their_topic(world, setting, value, values):
    name = f"errors.deadletterqueue.{setting}"
    world.create(LETTERS, config={ACCEPTS_DEAD_LETTERS: "true"})
    set_group(world, share_auto_offset_reset="earliest", errors_deadletterqueue_topic_name=LETTERS)
    rights = [allow(Operation.ALTER_CONFIGS, Resource.GROUP, GROUP), *reader(ANONYMOUS), *reader("User:ann")]
    set_acls(world.cluster, *rights)
    configs = [{"name": name, "config_operation": 0, "value": value}]
    resources = [{"resource_type": 32, "resource_name": GROUP, "configs": configs}]
    (response,) = ask(Member(world, 0), "incremental_alter_configs", 1, resources=resources).responses
    assert response.error_code.name == "topic_authorization_failed"
    set_group(world, share_delivery_count_limit="3")  # other settings do not need the permission

    set_acls(world.cluster, *rights, allow(WRITE, Resource.TOPIC, LETTERS))
    set_group(world, **{name: value})
    set_acls(world.cluster, *rights)  # the permission is checked again for each dead letter
    put(world, 0, 1)
    ann = member_as(world, "User:ann")
    assert ann.fetch().acquired == [(0, 0, 1)]
    assert ann.acknowledge({(0, 0): [REJECT]}) == "none"
    assert [each.value for each in letters(world)] == values


def test_share_session_belongs_to_its_user(world):
    set_group(world, share_auto_offset_reset="earliest")
    set_acls(world.cluster, *reader("User:ann"), allow(READ, Resource.GROUP, GROUP))
    put(world, 0, 1)
    ann = member_as(world, "User:ann", "known")
    assert ann.fetch().acquired == [(0, 0, 1)]
    other = Member(world, 0, "known")
    assert other.acknowledge({}, epoch=-1) == "share_session_not_found"
    assert other.fetch().code == "topic_authorization_failed"
    other.kill()
    world.loop.run_for(2)
    assert ann.acknowledge({(0, 0): [REJECT]}) == "none"


def test_one_user_cannot_exhaust_the_share_sessions(world, monkeypatch):
    monkeypatch.setattr(share_sessions, "_SESSIONS_MAX", 20)
    set_acls(world.cluster, *reader("User:ann"), *reader(ANONYMOUS))
    many = Member(world, 0)

    def open_session(number):
        return many.fetch(epoch=0, wait_ms=0, member_id=f"m{number}").code

    assert [open_session(number) for number in range(19)] == ["none"] * 18 + ["share_session_limit_reached"]
    assert member_as(world, "User:ann").fetch(wait_ms=0).code == "none"
    for number in range(10):
        many.fetch(epoch=-1, member_id=f"m{number}")
    assert open_session(19) == "none"


def test_one_user_cannot_exhaust_the_queues(world, monkeypatch):
    for module in (queue_permissions, queue_admin_requests):
        monkeypatch.setattr(module, "QUEUES_MAX", 20)
    for number in range(18):
        queues = open_queue(world, group=f"g{number}")
    set_acls(world.cluster, *reader(ANONYMOUS, "*"))
    many = Member(world, 0)
    assert read(many.answer(many.begin_fetch(group_id="more"))).code != "none"
    topics = [{"topic_name": TOPIC, "partitions": [{"partition_index": 0, "start_offset": 0}]}]
    answer = ask(many, "alter_share_group_offsets", 0, group_id="more", topics=topics)
    assert answer.responses[0].partitions[0].error_code
    assert len(queues) == 18


def test_one_user_cannot_exhaust_the_group_settings(world, monkeypatch):
    monkeypatch.setattr(settings, "GROUPS_WITH_SETTINGS_MAX", 20)
    operation = Operation.ALTER_CONFIGS
    set_acls(
        world.cluster,
        allow(operation, Resource.GROUP, "*"),
        allow(operation, Resource.GROUP, "a", "User:ann"),
    )

    def is_set(member, group):
        configs = [{"name": "share.auto.offset.reset", "config_operation": 0, "value": "earliest"}]
        resources = [{"resource_type": 32, "resource_name": group, "configs": configs}]
        return not ask(member, "incremental_alter_configs", 1, resources=resources).responses[0].error_code

    many = Member(world, 0)
    assert [is_set(many, f"g{number}") for number in range(19)] == [True] * 18 + [False]
    assert is_set(many, "g0")
    assert is_set(member_as(world, "User:ann"), "a")


def test_repeated_items_in_a_request_are_answered_once(world):
    tool, names = Member(world, 0), [GROUP] * 9
    for name, version, values, field in (
        ("describe_groups", 5, {"groups": names}, "groups"),
        ("consumer_group_describe", 0, {"group_ids": names}, "groups"),
        ("share_group_describe", 1, {"group_ids": names}, "groups"),
        ("describe_share_group_offsets", 0, {"groups": [{"group_id": GROUP, "topics": None}] * 9}, "groups"),
        ("offset_fetch", 8, {"groups": [{"group_id": GROUP, "topics": None}] * 9}, "groups"),
        ("delete_groups", 2, {"groups_names": names}, "results"),
        ("describe_transactions", 0, {"transactional_ids": names}, "transaction_states"),
        ("describe_configs", 4, {"resources": [{"resource_type": 2, "resource_name": TOPIC}] * 9}, "results"),
    ):
        assert len(getattr(ask(tool, name, version, **values), field)) == 1, name
    topics = [{"name": TOPIC, "partition_indexes": [0, 0, number]} for number in range(1, 4)]
    for name, version, values in (("describe_producers", 0, {}), ("offset_fetch", 7, {"group_id": GROUP})):
        answer = ask(tool, name, version, topics=topics, **values)
        assert [row.partition_index for topic in answer.topics for row in topic.partitions] == [0, 1, 2, 3]
