"""Wire-level tests of groups with server-side assignment (KIP-848), including groups with native members."""

import uuid
from datetime import timedelta

import pytest
from waiting import until

from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import TOPIC, Client, ConsumerMember, join, versions


@pytest.fixture
def group() -> str:
    return f"g-{uuid.uuid4().hex}"


@pytest.mark.parametrize("version", versions("consumer_group_heartbeat"))
def test_a_partition_moves_when_its_member_no_longer_owns_it(
    cluster: LocalCluster, group: str, version: int
) -> None:
    one = ConsumerMember(cluster, group, version)
    assert one.assigned == {0, 1, 2, 3}
    assert not one.beat(), "an unchanged assignment should not be sent again"
    two = ConsumerMember(cluster, group, version)
    assert two.assigned == set()
    assert one.beat()
    kept = one.assigned
    assert len(kept) == 2
    one.beat()
    one.beat(topic_partitions=one.owned(cluster, 0, 1, 2, 3))
    two.beat()
    assert two.assigned == set(), "no partition should move until the first member releases it"
    one.beat(topic_partitions=one.owned(cluster, *kept))
    assert two.beat()
    assert two.assigned == {0, 1, 2, 3} - kept
    full = {"rebalance_timeout": timedelta(seconds=60), "subscribed_topic_names": [TOPIC]}
    assert two.beat(topic_partitions=[], **full), (
        "the assignment should be resent, because a client sends all heartbeat fields when it has missed a "
        "response"
    )
    two.leave()
    one.beat()
    assert one.assigned == {0, 1, 2, 3}
    one.leave()


def test_a_member_changes_its_subscription_while_it_gives_up_partitions(
    cluster: LocalCluster, group: str
) -> None:
    one, two = ConsumerMember(cluster, group), ConsumerMember(cluster, group)
    one.beat()
    one.beat(subscribed_topic_names=["nothing"])
    one.beat(topic_partitions=[])
    assert one.assigned == set()
    two.beat()
    assert two.assigned == {0, 1, 2, 3}
    one.leave()
    two.leave()


def test_a_kafka_client_and_a_native_consumer_share_a_group(cluster: LocalCluster, group: str) -> None:
    with cluster.log.consumer(TOPIC, group=group) as consumer:
        until(
            "the consumer has all partitions", lambda: consumer.poll(0.01) or len(consumer.assignment()) == 4
        )
        one = ConsumerMember(cluster, group)

        def is_shared() -> bool:
            consumer.poll(0.01)
            one.beat(topic_partitions=one.owned(cluster, *one.assigned))
            native = {each.partition for each in consumer.assignment()}
            return len(native) == len(one.assigned) == 2 and not native & one.assigned

        until("each member has two partitions", is_shared)
        (found,) = one.client.ask("consumer_group_describe", 1, group_ids=[group]).groups
        assert (found.group_state, found.assignor_name, len(found.members)) == ("Stable", "uniform", 2)
        one.leave()


def test_topics_are_subscribed_by_a_regular_expression(cluster: LocalCluster, group: str) -> None:
    expression = f"{group}\\.[ab]"
    one = ConsumerMember(cluster, group, subscribed_topic_names=None, subscribed_topic_regex=expression)
    assert one.assigned == set()
    cluster.log.create_topic(f"{group}.a", partitions=3)
    cluster.log.create_topic(f"{group}.abc", partitions=9)
    until("the new topic is assigned", lambda: one.beat() and one.assigned == {0, 1, 2})
    (found,) = one.client.ask("consumer_group_describe", 1, group_ids=[group]).groups
    (member,) = found.members
    assert (member.subscribed_topic_regex, member.subscribed_topic_names) == (expression, ())
    cluster.log.delete_topic(f"{group}.a")
    until("the topic is gone", lambda: one.beat() and one.assigned == set())
    refused = one.ask(subscribed_topic_regex="(a")
    assert refused.error_code.name == "invalid_regular_expression"
    assert refused.error_message.endswith("'(a': missing ): (a")
    one.leave()


def test_regex_subscription_matches_only_topics_that_the_member_may_see(
    cluster: LocalCluster, group: str
) -> None:
    log = cluster.log
    log.create_topic(f"{group}.open")
    log.create_topic(f"{group}.secret", partitions=3)
    log.allow("everybody", "read", "group", group)
    log.allow("everybody", "describe", "topic", f"{group}.open")
    try:
        expression = f"{group}\\..*"
        one = ConsumerMember(cluster, group, subscribed_topic_names=None, subscribed_topic_regex=expression)
        assert one.assigned == {0}
        log.create_topic(f"{group}.secret2", partitions=5)
        log.allow("everybody", "describe", "topic", f"{group}.secret")
        until("the permitted topic is assigned", lambda: one.beat() and one.assigned == {0, 1, 2})
        found = log.describe_group(group)
        assert {each.topic for each in found.members[0].partitions} == {f"{group}.open", f"{group}.secret"}
        log.deny("everybody", "describe", "topic", f"{group}.secret")
        until("the denied topic is revoked", lambda: one.beat() and one.assigned == {0})
        assert found.members[0].topics == [f"re2:{expression}"]
        one.leave()
        log.allow("everybody", "describe", "topics")
        # Pass the expression as a topic name, in the form in which the coordinator stores it.
        one = ConsumerMember(cluster, group, subscribed_topic_names=[f"re2:{expression}"])
        found = log.describe_group(group)
        assert f"{group}.secret" not in {each.topic for each in found.members[0].partitions}
        one.leave()
    finally:
        log.remove_acls(log.describe_security().acls, allow_everything=True)


def test_invalid_heartbeats_are_rejected(cluster: LocalCluster, group: str) -> None:
    one = ConsumerMember(cluster, group)
    assert one.ask(server_assignor="best").error_code.name == "unsupported_assignor"
    assert one.ask(member_epoch=9).error_code.name == "fenced_member_epoch"
    assert one.ask(member_id="who", member_epoch=1).error_code.name == "unknown_member_id"
    offsets = [{"name": TOPIC, "partitions": [{"partition_index": 3, "committed_offset": 0}]}]
    for epoch, member_id, expected in (
        (one.epoch, one.member_id, "none"),
        (one.epoch + 1, one.member_id, "stale_member_epoch"),
        (one.epoch, "who", "unknown_member_id"),
        (-1, "", "unknown_member_id"),
    ):
        values = {"group_id": group, "member_id": member_id, "generation_id_or_member_epoch": epoch}
        answer = one.client.ask("offset_commit", 9, topics=offsets, **values)
        assert answer.topics[0].partitions[0].error_code.name == expected
    classic = one.client.ask("describe_groups", 6, groups=[group]).groups[0]
    assert classic.error_code.name == "group_id_not_found"
    one.leave()


def test_a_static_member_leaves_and_comes_back(cluster: LocalCluster, group: str) -> None:
    one, other = ConsumerMember(cluster, group, instance_id="one"), ConsumerMember(cluster, group)
    one.beat()
    one.beat(topic_partitions=one.owned(cluster, *one.assigned))
    joins = {"rebalance_timeout": timedelta(seconds=60), "subscribed_topic_names": [TOPIC]}
    joins |= {"member_id": "new", "member_epoch": 0, "topic_partitions": [], "instance_id": "one"}
    assert one.ask(**joins).error_code.name == "unreleased_instance_id"
    assert one.ask(member_epoch=-2).error_code.name == "invalid_request"
    assert one.ask(member_epoch=-2, instance_id="who").error_code.name == "unknown_member_id"
    left = one.ask(member_epoch=-2, instance_id="one")
    assert (left.error_code.name, left.member_epoch) == ("none", -2)
    (found,) = one.client.ask("consumer_group_describe", 1, group_ids=[group]).groups
    assert {(each.instance_id, each.member_epoch) for each in found.members} >= {("one", -2)}
    assert one.ask(instance_id="one").error_code.name == "fenced_member_epoch"
    back = one.ask(**joins)
    assert {part for row in back.assignment.topic_partitions for part in row.partitions} == one.assigned
    assert one.ask(instance_id="one").error_code.name == "fenced_instance_id"
    assert one.ask(member_id="new", member_epoch=-1, instance_id="one").error_code.name == "none"
    one.client.close()
    other.leave()


def test_classic_group_is_not_found_by_consumer_group_requests(cluster: LocalCluster, group: str) -> None:
    client = Client(cluster.kafka_servers)
    join(client, group)
    (found,) = client.ask("consumer_group_describe", 1, group_ids=[group]).groups
    assert found.error_code.name == "group_id_not_found"
    values = {"member_id": "m", "subscribed_topic_names": [TOPIC], "topic_partitions": []}
    values["rebalance_timeout"] = timedelta(seconds=60)
    answer = client.ask("consumer_group_heartbeat", 1, group_id=group, **values)
    assert answer.error_code.name == "group_id_not_found"
    client.close()


def commit_code(member: ConsumerMember, epoch: int, *partitions: int) -> str:
    rows = [{"partition_index": partition, "committed_offset": 0} for partition in partitions]
    values = {"group_id": member.group, "member_id": member.member_id, "generation_id_or_member_epoch": epoch}
    answer = member.client.ask("offset_commit", 9, topics=[{"name": TOPIC, "partitions": rows}], **values)
    return answer.topics[0].partitions[0].error_code.name


def test_an_older_epoch_commits_only_the_partitions_held_since_then(
    cluster: LocalCluster, group: str
) -> None:
    one = ConsumerMember(cluster, group)
    first_epoch = one.epoch
    two = ConsumerMember(cluster, group)
    one.beat()
    kept = sorted(one.assigned)
    moved = min({0, 1, 2, 3} - one.assigned)
    one.beat(topic_partitions=one.owned(cluster, *kept))
    assert one.epoch > first_epoch
    assert commit_code(one, first_epoch, *kept) == "none"
    assert commit_code(one, first_epoch, *kept, moved) == "stale_member_epoch"
    assert commit_code(one, first_epoch - 1, *kept) == "stale_member_epoch"

    # The partition comes back, but the other member may have committed for it in between.
    two.beat()
    two.leave()
    one.beat()
    assert moved in one.assigned
    assert commit_code(one, first_epoch, *kept) == "none"
    assert commit_code(one, first_epoch, moved) == "stale_member_epoch"
    assert commit_code(one, one.epoch, moved) == "none"
    one.leave()
