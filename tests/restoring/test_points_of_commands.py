"""What the commands and Kafka's requests do about restore points, on a real broker."""

from contextlib import closing

import pytest
from confluent_kafka import Consumer, ConsumerGroupTopicPartitions, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from raftlog.broker.archiving.cuts.wanted_points import WantedPoints
from raftlog.cli import groups, topics
from tests.restoring.local_site import LocalSite, fail_to_save

pytestmark = pytest.mark.slow


@pytest.fixture
def site(tmp_path):
    with closing(LocalSite(tmp_path, kafka=True)) as site:
        site.log.create_topic("in")
        site.run("raftlog produce in", "1\n2\n3\n")
        site.log.commit_offsets("g", {("in", 0): 1})
        site.log.create_topic("jobs", 3)
        with site.log.queue("jobs") as queue:
            queue.put(b"1")
        site.log.mark_point("first")
        yield site


@pytest.mark.parametrize(
    ("command", "typed"),
    [
        ("topics delete in", "y\n"),
        ("topics delete-records in --before latest", "y\n"),
        ("topics alter in --config retention_ms=1d", ""),
        ("groups delete g", "y\n"),
        ("groups reset g in --to latest", "y\n"),
        ("queues delete jobs", "y\n"),
        ("queues reset jobs --to latest", "y\n"),
    ],
)
@pytest.mark.parametrize("yes", ["", "--yes"])
def test_a_command_asks_again_if_no_point_can_be_taken(site, command, typed, yes, monkeypatch, caplog):
    monkeypatch.setattr(WantedPoints, "save", fail_to_save)
    for module in (groups, topics):
        monkeypatch.setattr(module, "is_at_terminal", lambda: True)
    declined = site.run(f"raftlog {command}", typed + "n\n")
    assert (declined.exit_code != 0, "the store is away" in declined.output) == (True, True)
    topic = site.log.describe_topic("in")
    assert (topic.config, topic.partitions[0].records, site.log.describe_group("g").lag) == ({}, 3, 2)
    assert site.log.describe_queue("jobs").size == 1
    done = site.run(f"raftlog {command} {yes}", "" if yes else typed + "y\n")
    assert done.exit_code == 0
    assert "Continuing without one" in done.output + caplog.text


@pytest.mark.parametrize("is_away", [False, True])
def test_kafkas_requests_take_points_if_possible_but_its_commits_do_not(site, is_away, monkeypatch):
    if is_away:
        monkeypatch.setattr(WantedPoints, "save", fail_to_save)
    settings = {"bootstrap.servers": site.cluster.kafka_servers}
    with closing(Consumer(settings | {"group.id": "assigned"})) as consumer:
        for offset in (1, 2):
            consumer.commit(offsets=[TopicPartition("in", 0, offset)], asynchronous=False)
    admin, place = AdminClient(settings), TopicPartition("in", 0, 2)
    shorter = ConfigEntry("retention.ms", "86400000", incremental_operation=AlterConfigOpType.SET)
    for send, argument in (
        (admin.alter_consumer_group_offsets, ConsumerGroupTopicPartitions("g", [place])),
        (admin.delete_consumer_groups, "g"),
        (admin.delete_consumer_groups, "workers"),
        (admin.delete_records, place),
        (admin.incremental_alter_configs, ConfigResource("topic", "in", incremental_configs=[shorter])),
        (admin.delete_topics, "in"),
    ):
        (future,) = send([argument]).values()
        future.result()
    expected = [
        "resetting group 'g'",
        "deleting group 'g'",
        "deleting queue 'jobs' of group 'workers'",
        "deleting records of topic 'in'",
        "changing retention_ms of topic 'in'",
        "deleting topic 'in'",
    ]
    assert [it for each in site.log.points() for it in each.precedes] == ([] if is_away else expected)
