"""``log.process`` needs no more permissions than the manual lists."""

from collections.abc import Iterator

import pytest

import raftlog
from raftlog.testing import LocalCluster

pytestmark = pytest.mark.slow

PASSWORD = "a password for this test"


@pytest.fixture
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(users={"pipeline": PASSWORD}) as cluster:
        log = cluster.log
        for topic in ("orders", "invoices", "orders.dead"):
            log.create_topic(topic)
        with log.producer() as producer:
            for value in (b"1", b"bad", b"3"):
                producer.send("orders", value, key=b"k", timestamp_ms=0 if value == b"3" else 5000)
        log.allow("pipeline", "read", "topic", "orders")
        log.allow("pipeline", "read", "group", "billing")
        log.allow("pipeline", "write", "topic", "invoices")
        log.allow("pipeline", "write", "topic", "orders.dead")
        log.allow("pipeline", "write", "transactional-id", "billing-", prefix=True)
        yield cluster


def test_permissions_for_batches_crash_counts_and_the_lag(cluster: LocalCluster) -> None:
    def bill(records: list[raftlog.Record]) -> list[bytes]:
        return [b"%d EUR" % int(each.value) for each in records]

    with raftlog.connect(servers=cluster.servers, user="pipeline", password=PASSWORD) as log:
        stats = log.process("orders", "invoices", "billing", bill, until="end", batch_size=8, retries=0).wait(
            120
        )
    assert (stats.records_out, stats.dead_letters, stats.lag) == (2, 1, 0)


def test_permissions_for_state_and_late_records(cluster: LocalCluster) -> None:
    cluster.log.create_topic("billing.state", config={"cleanup_policy": "compact"})
    cluster.log.create_topic("billing.late")
    cluster.log.allow("pipeline", ["read", "write"], "topic", "billing.state")
    cluster.log.allow("pipeline", "write", "topic", "billing.late")
    total = raftlog.windows.tumbling("1s", lambda total, record: total + int(record.value), 0)
    with raftlog.connect(servers=cluster.servers, user="pipeline", password=PASSWORD) as log:
        settings = {"event_time": raftlog.EventTime(0), "dead_letter_on": ValueError}
        stats = log.process("orders", "invoices", "billing", total, until="end", **settings).wait(120)
        drained = log.process("orders", "invoices", "billing", total, until="drain", **settings).wait(120)
    assert (drained.records_out, stats.dead_letters, stats.late) == (1, 1, 1)


def test_permissions_for_growing(cluster: LocalCluster) -> None:
    def count(partitions: int) -> None:
        def add(_record: raftlog.Record, state: raftlog.KeyState) -> None:
            state.value = (state.value or 0) + 1

        source = raftlog.regroup("orders", partitions=partitions)
        log.process(source, None, "billing", add, until="end", state=raftlog.State()).wait(120)

    cluster.log.allow("pipeline", ["read", "write", "create"], "topic", "billing.state")
    with raftlog.connect(servers=cluster.servers, user="pipeline", password=PASSWORD) as log:
        count(1)
        with pytest.raises(raftlog.errors.PermissionDenied, match=r"ALTER topic 'billing\.state'"):
            count(2)
        count(1)  # the previous program still runs
        cluster.log.allow("pipeline", "alter", "topic", "billing.state")
        count(2)
        with log.state("billing") as state:
            assert dict(state.items()) == {b"k": 3}
    assert len(cluster.log.describe_topic("billing.state").partitions) == 2


def test_permissions_for_retrying_dead_letters(caplog: pytest.LogCaptureFixture) -> None:
    users = {"pipeline": PASSWORD, "operator": PASSWORD}
    with LocalCluster(users=users) as cluster:
        log = cluster.log
        for topic in ("orders", "invoices", "orders.dead"):
            log.create_topic(topic)
        with log.producer() as producer:
            producer.send("orders", b"1")
        for grant in (
            ("pipeline", "read", "topic", "orders"),
            ("pipeline", "read", "group", "billing"),
            ("pipeline", "write", "topic", "invoices"),
            ("pipeline", "write", "topic", "orders.dead"),
            ("operator", "describe", "topic", "orders"),
            ("operator", "read", "topic", "orders.dead"),
            ("operator", "read", "group", "orders.revive"),
        ):
            log.allow(*grant)
        log.allow("pipeline", "write", "transactional-id", "billing-", prefix=True)
        log.allow("operator", "write", "transactional-id", "orders.revive-", prefix=True)
        with (
            raftlog.connect(servers=cluster.servers, user="pipeline", password=PASSWORD) as pipeline,
            raftlog.connect(servers=cluster.servers, user="operator", password=PASSWORD) as operator,
        ):

            def run(fn):
                return pipeline.process("orders", "invoices", "billing", fn, until="end", retries=0).wait(120)

            assert run(lambda record: 1 // 0).dead_letters == 1
            assert "raftlog.retry" not in caplog.text, (
                "checking for retries should not be audited as a denied request"
            )
            assert "billing" in operator.retry_dead_letters("orders", "all")[0].refusal
            log.allow("operator", "read", "group", "billing")
            assert "raftlog.retry.billing.orders" in operator.retry_dead_letters("orders", "all")[0].refusal
            log.allow("operator", ["create", "read", "write"], "topic", "raftlog.retry.billing.", prefix=True)
            assert operator.retry_dead_letters("orders", "all")[0].group == "billing"
            assert run(lambda record: record.value).records_out == 0
            log.allow("pipeline", "describe", "topic", "raftlog.retry.billing.", prefix=True)
            assert run(lambda record: record.value).records_out == 0
            assert "cannot process retried dead letters" in caplog.text
            log.allow("pipeline", "read", "topic", "raftlog.retry.billing.", prefix=True)
            assert run(lambda record: record.value).records_out == 1


def test_status_shows_an_error_message_only_to_users_who_may_read_the_source(cluster: LocalCluster) -> None:
    with raftlog.connect(servers=cluster.servers, user="pipeline", password=PASSWORD) as log:
        processing = log.process(
            "orders",
            "invoices",
            "billing",
            lambda record: b"%d" % int(record.value),
            on_error="raise",
            retries=0,
        )
        with pytest.raises(Exception, match="bad"):
            processing.wait(120)
        group = log.describe_group("billing")
        assert (group.processor.state, group.dead_letters) == ("failed", [])
        assert "bad" in group.processor.error
    cluster.log.add_user("watcher", PASSWORD)
    cluster.log.allow("watcher", "describe", "group", "billing")
    with raftlog.connect(servers=cluster.servers, user="watcher", password=PASSWORD) as log:
        hidden = log.describe_group("billing")
    assert hidden.processor.error == group.processor.error.partition(":")[0]
    assert hidden.dead_letters is None
    assert "orders" not in repr(hidden)
