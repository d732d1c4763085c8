"""A broker reports how far behind it is, as the time before which all received messages have been handled."""

from types import SimpleNamespace
from typing import Any, cast

import pytest

from raftlog.broker.replication.backlog import Backlog
from raftlog.errors import StorageFull


class Busy:
    """A Backlog with a fake scheduler and a fake store, whose state the test sets."""

    def __init__(self) -> None:
        self.scheduler = SimpleNamespace(marked=0, processed=0)
        self.store = SimpleNamespace(disk_busy_since=None, oldest_pending_since=None, fault=None)
        self.backlog = Backlog(cast("Any", self.scheduler), cast("Any", self.store), 1000)


@pytest.fixture
def busy() -> Busy:
    return Busy()


def test_an_idle_broker_reports_no_backlog(busy: Busy) -> None:
    assert [busy.backlog.handled_until_ms(now) for now in (100, 200, 5000)] == [100, 200, 5000]


def test_messages_count_as_handled_once_processed_synced_and_answered(
    busy: Busy,
) -> None:
    assert busy.backlog.handled_until_ms(100) == 100
    busy.scheduler.marked = 3
    assert busy.backlog.handled_until_ms(200) == 100
    busy.scheduler.processed, busy.scheduler.marked = 3, 5
    busy.store.oldest_pending_since = 0.25
    assert busy.backlog.handled_until_ms(400) == 100, (
        "messages should not count as handled before their writes are synced"
    )
    busy.store.oldest_pending_since = 0.45
    assert busy.backlog.handled_until_ms(500) == 100, (
        "messages should not count as handled before their responses are sent"
    )
    busy.scheduler.processed = 5
    assert busy.backlog.handled_until_ms(600) == 200


def test_a_write_on_a_stalled_disk_is_not_waited_for(busy: Busy) -> None:
    busy.store.oldest_pending_since = busy.store.disk_busy_since = 1.0
    before = busy.backlog.handled_until_ms(1500)
    assert busy.backlog.handled_until_ms(1900) == before
    assert busy.backlog.handled_until_ms(2100) > before


def test_a_full_device_is_not_waited_for(busy: Busy) -> None:
    """A write to a full disk may wait indefinitely for space. The broker must not report that it is behind
    with its messages because of such a write.
    """
    busy.store.oldest_pending_since = 1.0
    assert busy.backlog.handled_until_ms(9000) == 0
    busy.store.fault = StorageFull("no room")
    assert busy.backlog.handled_until_ms(9100) > 0
    assert busy.backlog.handled_until_ms(9200) == 9200
