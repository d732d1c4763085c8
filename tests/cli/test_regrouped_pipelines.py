"""The commands for groups treat a pipeline with ``regroup`` as one, and its permissions follow its name."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

import raftlog
from raftlog.errors import ConfigError, InvalidRecord, PermissionDenied, ProcessingFailed, StateMismatch
from raftlog.net.rpc import NO_POINT
from raftlog.restoring.empty_rewind import EmptyRewind
from raftlog.testing import LocalCluster

pytestmark = pytest.mark.slow

PASSWORD = "a password for this test"
TIME = raftlog.EventTime(0)
COUNT = raftlog.windows.tumbling("1h", lambda n, _: n + 1, 0)
BY_ITEM = raftlog.regroup("sales", lambda sale: raftlog.Output(sale.value, sale.value))


def create_topics(log: raftlog.Log) -> None:
    for name, partitions in (("sales", 2), ("prices", 3), ("out", 1)):
        log.create_topic(name, partitions)


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster() as cluster:
        create_topics(cluster.log)
        yield cluster


def send(log: raftlog.Log, topic: str, key: bytes, value: bytes, at: int) -> None:
    with log.producer() as producer:
        producer.send(topic, value, key=key, timestamp_ms=at)


def drain(log: raftlog.Log, source: Any, function: Any, **settings: Any) -> None:
    log.process(source, "out", "g", function, until="drain", event_time=TIME, **settings).wait(600)


def rewind(log: raftlog.Log, to: Any, group: str = "g") -> None:
    log._call(log._call(EmptyRewind.plan(log._connected().cluster, group)).run(to))


def outputs(log: raftlog.Log) -> list[bytes]:
    with log.consumer("out") as consumer:
        return [each.value for each in consumer.records(until="end")]


@pytest.mark.parametrize("table", ["prices", raftlog.regroup("prices")], ids=["plain", "regrouped"])
def test_one_rewind_covers_all_stages_and_reloads_the_table(cluster: LocalCluster, table: Any) -> None:
    log, join = cluster.log, raftlog.joins.as_of(lambda sale, price: b"%d" % sale.timestamp_ms + price.value)
    send(log, "prices", b"tea", b"$", 0)
    send(log, "sales", b"ada", b"tea", 1)
    drain(log, [BY_ITEM, table], join)
    send(log, "sales", b"ada", b"tea", 2)
    with pytest.raises(StateMismatch, match="groups rewind g --to current"):
        drain(log, [BY_ITEM, table], join)
    with pytest.raises(ConfigError, match="only changed as a whole"):
        rewind(log, "earliest", "raftlog.stage.g.sales")
    for to in ("current", "earliest"):
        rewind(log, to)
        drain(log, [BY_ITEM, table], join)
    assert outputs(log) == [b"1$", b"2$", b"1$", b"2$"]


def test_after_a_rewind_a_stage_can_be_added_and_removed(cluster: LocalCluster) -> None:
    log = cluster.log
    for source in ("sales", BY_ITEM, "sales"):
        send(log, "sales", b"ada", b"tea", 1)
        drain(log, source, COUNT)
        rewind(log, "current")
    assert [json.loads(each)["value"] for each in outputs(log)] == [1, 1, 1]
    assert log.groups() == ["g"]


def test_a_rewind_to_the_current_offsets_keeps_the_records_between_stages(cluster: LocalCluster) -> None:
    log = cluster.log
    send(log, "sales", b"ada", b"tea", 1)
    with pytest.raises(ProcessingFailed):
        log.process(
            BY_ITEM, "out", "g", lambda _: 1 / 0, until="end", on_error="raise", event_time=TIME
        ).wait(600)
    rewind(log, "current")
    drain(log, BY_ITEM, COUNT)
    assert [json.loads(each)["value"] for each in outputs(log)] == [1]


@pytest.mark.parametrize(("to", "counts"), [("earliest", [2, 4]), ("current", [2, 2])])
def test_a_topic_that_two_stages_read_is_rewound_after_the_main_group_was_deleted(
    cluster: LocalCluster, run: Any, to: str, counts: list[int]
) -> None:
    log = cluster.log
    send(log, "sales", b"tea", b"tea", 1)
    drain(log, [BY_ITEM, "sales"], COUNT)
    # Kafka's tools delete only the group that they are given, and leave the other stages.
    log._call(log._admin()._delete_group("g", 600, NO_POINT))
    send(log, "sales", b"tea", b"tea", 2)
    result = run("groups", "rewind", "g", "--to", to, "--yes")
    assert result.exit_code == 0, result.output
    drain(log, [BY_ITEM, "sales"], COUNT)
    assert [json.loads(each)["value"] for each in outputs(log)] == counts


def test_a_reset_behind_a_regroup_advises_a_rewind_that_works(cluster: LocalCluster, run: Any) -> None:
    send(cluster.log, "sales", b"ada", b"tea", 1)
    drain(cluster.log, BY_ITEM, COUNT)
    result = run("groups", "reset", "g", "sales", "--to", "earliest", "--create")
    assert result.exit_code != 0
    assert "raftlog groups rewind g" in result.stderr
    assert run("groups", "rewind", "g", "--to", "earliest", "--yes").exit_code == 0
    drain(cluster.log, BY_ITEM, COUNT)
    assert [json.loads(each)["value"] for each in outputs(cluster.log)] == [1, 1]


def test_a_pipeline_has_one_line_of_status_and_is_deleted_as_one(cluster: LocalCluster, run: Any) -> None:
    def groups(*words: str) -> str:
        result = run("groups", *words)
        assert result.exit_code == 0, result.output
        return result.output

    send(cluster.log, "sales", b"ada", b"tea", 1)
    drain(cluster.log, BY_ITEM, COUNT)
    assert "2 stages" in (listed := groups("list"))
    assert "raftlog.stage.g.sales" not in listed
    assert "earlier stage: group raftlog.stage.g.sales" in groups("describe", "g")
    groups("delete", "g", "--yes")
    assert cluster.log.groups() == []


def test_regroup_needs_no_permissions_beyond_those_of_its_group() -> None:
    with LocalCluster(users={"shop": PASSWORD, "other": PASSWORD}) as cluster:
        admin = cluster.log
        create_topics(admin)
        admin.create_topic("g.sales.regrouped")
        send(admin, "sales", b"ada", b"tea", 1)
        send(admin, "sales", b"ada", None, 1)  # Without a new key, this becomes a dead letter.
        for user, group in (("shop", "g"), ("other", "g.sales")):
            admin.allow(user, "read", "topic", "sales")
            admin.allow(user, "write", "topic", "out")
            admin.allow(user, "read", "group", group)
            admin.allow(user, "write", "transactional-id", f"{group}-", prefix=True)
        for topic in ("g.state", "g.late"):
            admin.allow("shop", ["create", "read", "write"], "topic", topic)
        with (
            raftlog.connect(servers=cluster.servers, user="shop", password=PASSWORD) as log,
            raftlog.connect(servers=cluster.servers, user="other", password=PASSWORD) as other,
        ):
            drain(log, BY_ITEM, COUNT, dead_letter_on=InvalidRecord)
            assert "g.sales.regrouped" not in log.topics()
            assert (other.topics(), other.groups()) == (["out", "sales"], [])
            with pytest.raises(PermissionDenied, match="READ on group 'g'"):
                send(other, "raftlog.stage.g.sales.regrouped", b"tea", b"", 1)
            admin.allow("shop", "delete", "group", "g")
            log.delete_group("g")
        assert len(outputs(admin)) == 1
        assert [each for each in admin.topics() if "g.sales" in each] == [
            "g.sales.regrouped",
            "raftlog.stage.g.sales.regrouped.dead",
        ]
