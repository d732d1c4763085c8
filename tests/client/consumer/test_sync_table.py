"""Tests for the blocking ``log.table``, including the copies that a process gets by unpickling."""

import pickle
import threading
import uuid
from collections.abc import Iterator

import pytest
from waiting import until

import raftlog
from raftlog.client.consumer import sync_table as tables
from raftlog.errors import Closed, UnknownTopic
from raftlog.testing import LocalCluster


@pytest.fixture(scope="module")
def log() -> Iterator[raftlog.Log]:
    with LocalCluster(brokers=1) as cluster:
        yield cluster.log


@pytest.fixture
def topic(log: raftlog.Log) -> str:
    name = f"t-{uuid.uuid4().hex}"
    log.create_topic(name, partitions=2, config={"cleanup_policy": "compact"})
    return name


@pytest.mark.slow
def test_unpickled_copies_share_the_rows_loaded_by_the_process(
    log: raftlog.Log, topic: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = log.table(topic, key_serde=raftlog.serde.string)
    assert "not loaded" in repr(table)
    with log.producer() as producer:
        producer.send(topic, b"1", key=b"k").result()
        with table:
            assert dict(table) == {"k": b"1"}
            first, second = (pickle.loads(pickle.dumps(table)) for _ in range(2))
            table.catch_up(producer.send(topic, b"2", key=b"k").result())
            assert first["k"] == second["k"] == b"2"
            assert first._loaded is table._loaded
            first.close()
        assert second["k"] == b"2", "closing one copy should leave the other open"
        with pytest.raises(Closed):
            table["k"]
        rows = second._loaded
        second.close()
        third = pickle.loads(pickle.dumps(table))
        assert third["k"] == b"2"
        assert third._loaded is rows, "a later copy should reuse the rows that the process has loaded"
        monkeypatch.setattr(tables, "KEEP_UNUSED_ROWS_S", 0.0)
        del third
        until("the rows are dropped", lambda: rows.follower.error is not None)


@pytest.mark.slow
def test_rows_may_change_while_other_threads_read_them(log: raftlog.Log, topic: str) -> None:
    stop = threading.Event()
    failures: list[BaseException] = []

    def look(table: raftlog.Table) -> None:
        try:
            while not stop.is_set():
                found = dict(table.items())
                assert all(key == value for key, value in found.items())
                assert len(list(table)) >= len(found) or not found
        except BaseException as error:  # noqa: BLE001  the test re-raises it
            failures.append(error)

    with log.table(topic) as table, log.producer() as producer:
        threads = [threading.Thread(target=look, args=(table,)) for _ in range(2)]
        for thread in threads:
            thread.start()
        for start in range(0, 20_000, 1000):
            keys = [b"%d" % each for each in range(start, start + 1000)]
            producer.send_batch(topic, keys, keys)
        producer.flush()
        table.catch_up()
        stop.set()
        for thread in threads:
            thread.join()
        assert len(table) == 20_000
    assert not failures


def test_closing_the_log_closes_its_tables(log: raftlog.Log, topic: str) -> None:
    other = pickle.loads(pickle.dumps(log))
    table = other.table(topic)
    assert len(table) == 0
    other.close()
    with pytest.raises(Closed):
        len(table)
    with pytest.raises(UnknownTopic):
        log.table("missing")


@pytest.mark.parametrize("is_passed_on", [False, True])
def test_a_dropped_table_frees_its_rows_unless_a_copy_may_follow(log, topic, is_passed_on) -> None:
    table = log.table(topic)
    assert len(table) == 0
    rows = table._loaded
    if is_passed_on:
        pickle.dumps(table)
    del table

    # A second table is loaded after the I/O thread has handled the first one's end.
    assert len(log.table(topic)) == 0
    assert rows._watch.done() != is_passed_on
