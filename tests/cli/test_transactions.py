"""Tests ``raftlog transactions`` against three real brokers."""

import json
import time
from collections.abc import Callable
from typing import Any

import pytest
from waiting import PATIENCE_S

from raftlog import Log
from raftlog.client.producer.transaction_manager import TransactionManager
from raftlog.errors import TransactionAborted
from raftlog.testing.local_cluster import LocalCluster

Run = Callable[..., Any]


def ok(result: Any) -> str:
    assert result.exit_code == 0, result.output
    return str(result.stdout)


@pytest.mark.slow
def test_transactions_list_describe_abort(run: Run, cluster: LocalCluster) -> None:
    assert "payment" not in ok(run("transactions", "list", "--all"))
    ok(run("topics", "create", "ledger", "--partitions", "2"))
    with Log(cluster.bootstrap) as log, log.producer(transactional_id="payment-1") as producer:
        txn = producer.transaction().begin()
        txn.send("ledger", b"a", partition=0)
        txn.send("ledger", b"b", partition=1)
        producer.flush()
        (row,) = [line for line in ok(run("transactions", "list")).splitlines() if "payment-1" in line]
        assert row.split()[:2] == ["payment-1", "ongoing"]
        assert row.split()[-2:] == ["2", "0"]
        (found,) = json.loads(ok(run("transactions", "list", "--json")))
        assert found["partitions"] == [["ledger", 0], ["ledger", 1]]
        described = ok(run("transactions", "describe", "payment-1"))
        assert "ongoing" in described
        assert "aborted after 1m" in described
        waiting = json.loads(ok(run("transactions", "list", "--topic", "ledger", "--json")))
        assert [(each["transactional_id"], each["first_offset"]) for each in waiting] == [
            ("payment-1", 0)
        ] * 2
        assert "payment-1" in ok(run("transactions", "list", "--topic", "ledger"))
        assert run("transactions", "abort", "payment-1", input="n\n").exit_code == 1
        ok(run("transactions", "abort", "payment-1", "--yes"))
        with pytest.raises(TransactionAborted):
            txn.commit()
        with producer.transaction() as txn:
            txn.send("ledger", b"c", partition=0)
        with log.consumer("ledger") as consumer:
            assert next(consumer.records()).value == b"c"
    # The records become visible before the coordinator marks the transaction as complete.
    deadline = time.monotonic() + PATIENCE_S
    while "payment-1" in ok(run("transactions", "list")):
        assert time.monotonic() < deadline, "the committed transaction is still listed as open"
    assert "payment-1" in ok(run("transactions", "list", "--all"))


def test_hanging_transaction_is_listed_with_the_command_to_abort_it(
    run: Run, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A producer writes to a partition without adding it to its transaction, so the coordinator never writes
    a marker there.
    """
    ok(run("topics", "create", "stray", "--partitions", "1"))
    with Log(cluster.bootstrap) as log, monkeypatch.context() as patched:
        patched.setattr(TransactionManager, "begin_window", lambda self, view: (self._identity, 0))
        with log.producer(transactional_id="lost-1") as producer:
            txn = producer.transaction().begin()
            txn.send("stray", b"nobody ends this").result(PATIENCE_S)
            txn.abort()
    (found,) = json.loads(ok(run("transactions", "list", "--topic", "stray", "--json")))
    place = ("--topic", "stray", "--partition", str(found["partition"]))
    identity = ("--producer-id", str(found["producer_id"]), "--epoch", str(found["epoch"]))
    assert run("transactions", "abort", *place, *identity, input="n\n").exit_code == 1
    # Abort by transactional id first. While the coordinator has the transaction open, the producer could
    # still add the partition to it, so it does not count as hanging.
    ok(run("transactions", "abort", "lost-1", "--yes"))
    ok(run("transactions", "abort", *place, *identity, "--yes"))
    assert json.loads(ok(run("transactions", "list", "--topic", "stray", "--json"))) == []


def test_errors_say_what_is_wrong(run: Run) -> None:
    for arguments, words in (
        (("describe", "nobody"), "nobody"),
        (("abort", "nobody", "-y"), "nobody"),
        (("abort",), "specify either a transactional id"),
        (("abort", "x", "--topic", "t"), "specify either a transactional id"),
        (("abort", "--topic", "ledger"), "needs all of --topic"),
        (("list", "--topic", "nowhere"), "nowhere"),
    ):
        result = run("transactions", *arguments)
        assert result.exit_code == 1
        assert words in result.stderr


def test_out_of_range_epoch_is_rejected(run: Run) -> None:
    place = ("--topic", "nowhere", "--partition", "0", "--producer-id", "9")
    assert run("transactions", "abort", *place, "--epoch", "32768", "--yes").exit_code == 2


@pytest.mark.slow
def test_commands_show_what_a_transaction_holds_back(run: Run, cluster: LocalCluster) -> None:
    log = cluster.log
    log.create_topic("held")
    with log.once("before") as txn:
        txn.send("held", b"before")
    log.reset_offsets("waiting", "held", "latest", create=True)
    with log.once("in the way") as txn, log.producer() as producer:
        txn.send("held", b"open").result(PATIENCE_S)
        producer.send_batch("held", [b"behind"] * 9).result(PATIENCE_S)
        assert "hold back 10 further offsets" in ok(run("groups", "describe", "waiting"))
        assert "hold back 10 offsets" in ok(run("topics", "describe", "held"))
    assert "hold back" not in ok(run("groups", "describe", "waiting"))
