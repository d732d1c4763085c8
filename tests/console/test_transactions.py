"""Tests the API of the Transactions page."""

import pytest
from waiting import PATIENCE_S, until

from raftlog.errors import TransactionAborted
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser


def test_an_open_transaction_is_shown_and_aborted(
    cluster: LocalCluster, browser: Browser, writer: Browser
) -> None:
    assert browser.get("transactions")["rows"] == []
    log = cluster.log
    log.create_topic("payments")
    with log.producer(transactional_id="billing/1") as producer:

        def abort_while_it_is_open() -> None:
            with producer.transaction():
                producer.send("payments", b"paid").result()
                until("the transaction is shown", lambda: browser.get("transactions")["rows"])
                rows = browser.get("transactions")["rows"]
                assert (rows[0]["id"], rows[0]["partitions"]) == ("billing/1", ["payments[0]"])
                held = browser.get("transactions/payments")
                assert [(each["id"], each["first_offset"]) for each in held] == [("billing/1", 0)]
                writer.act("abort-transaction", id="billing/1")

        with pytest.raises(TransactionAborted):
            abort_while_it_is_open()
    until("no transaction is open", lambda: not browser.get("transactions")["rows"])
    assert [each["id"] for each in browser.get("transactions?all=1")["rows"]] == ["billing/1"]


def test_the_dialog_of_an_ended_transaction_does_not_abort_the_next_one(
    cluster: LocalCluster, writer: Browser
) -> None:
    log, fields = cluster.log, {"id": "busy"}
    log.create_topic("busy")
    with log.producer(transactional_id="busy") as producer:
        with producer.transaction():
            producer.send("busy", b"first").result(PATIENCE_S)
            plan = writer.plan("abort-transaction", **fields)
        with producer.transaction():
            producer.send("busy", b"second").result(PATIENCE_S)
            assert writer.do("abort-transaction", fields, plan["seal"])[0] == 400
        transaction = producer.transaction().begin()
        transaction.send("busy", b"third").result(PATIENCE_S)
        transaction.abort()
        assert "no open transaction" in writer.plan("abort-transaction", **fields)["warnings"][0]
        assert "no open transaction" in writer.act("abort-transaction", **fields)
