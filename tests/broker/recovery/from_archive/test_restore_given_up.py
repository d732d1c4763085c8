"""When the restore of one Raft group fails, the writes of the other groups are abandoned without further
errors.
"""

import asyncio

import pytest

from raftlog.broker.recovery.from_archive.archive_restore import restore_broker
from raftlog.storage.store import BrokerStore
from tests.broker.archiving.archive_kit import Site


def test_an_abandoned_write_ends_without_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    first = Site(1)
    first.save()
    site = first.next()
    cut = site.run(site.takeover().take(0, take_over=True))
    start_write = BrokerStore.start_write

    def give_up(store: BrokerStore) -> None:
        start_write(store)
        monkeypatch.undo()
        asyncio.current_task().cancel()

    monkeypatch.setattr(BrokerStore, "start_write", give_up)
    # An unhandled error in any other task would end the simulation and fail the test.
    with pytest.raises(asyncio.CancelledError):
        site.run(restore_broker(site.cluster.disks[0], site.cluster.plan, 0, site.bucket, cut))
    site.cluster.close()
