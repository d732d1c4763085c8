"""Journal (WAL) files are reused, and none is dropped before its contents are stored elsewhere."""

import asyncio
from typing import Any

import pytest

from raftlog.raft.types import Entry, HardState
from raftlog.storage.journal.format import Record, RecordKind
from raftlog.storage.journal.journal import Journal
from raftlog.storage.journal.replay import ReplicaReplay
from raftlog.storage.store import BrokerStore
from raftlog.storage.verify import verify_files
from simulator.environment.disk import SimDisk
from tests.storage.storage_kit import DISK_ID, SMALL, Writer, append, contents, grow, reopen, run, spec


def journal_files(disk: SimDisk) -> list[str]:
    return [p for p in disk.paths() if p.startswith("journal/")]


@pytest.mark.slow
def test_journal_files_are_released_and_used_again() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        renamed = 0
        for _ in range(40):
            before = set(journal_files(disk))
            await grow(store, log, 20)
            await store.flush()
            after = set(journal_files(disk))
            renamed += bool(after - before) and len(after) <= len(before)
            assert len(after) <= 3
        assert int(max(journal_files(disk))[8:24], 16) > 8
        assert renamed > 5
        assert len(await contents(log)) == 800

    run(main())


@pytest.mark.slow
def test_an_idle_group_with_uncommitted_entries_does_not_pin_journal_files() -> None:
    """Uncommitted entries are copied to the newest journal file, so that older files can be dropped."""

    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        quiet, busy = await store.create_many([spec(1), spec(2)])
        await grow(store, quiet, 3, commit=False)
        await append(store, quiet, [Writer(quiet).entry(1, size=5000)], HardState(7, 3, 0))
        expected = await contents(quiet)
        for _ in range(20):
            await grow(store, busy, 40)
            await store.flush()
        assert len(journal_files(disk)) <= SMALL.journal_files_max + 2
        for _ in range(2):
            store, disk = await reopen(store, disk, clean=False)
            assert await contents(store.logs[1]) == expected
            assert store.logs[1].hard_state == HardState(7, 3, 0)
        quiet = store.logs[1]
        quiet.set_committed(4)
        await store.flush()
        await store.close()
        assert not (await verify_files(disk)).problems

    run(main())


def durable_part(disk: SimDisk) -> SimDisk:
    """Return a copy of the disk that has only its synced data. The original disk stays usable."""
    made = SimDisk()
    for path, node in disk._nodes.items():
        made.put(path, bytes(node.durable))
    return made


def test_a_file_is_kept_until_its_copied_entries_are_durable(monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        quiet, busy = await store.create_many([spec(1), spec(2)])
        await grow(store, quiet, 3, commit=False)
        expected = await contents(quiet)
        with monkeypatch.context() as patch:
            patch.setattr(Journal, "copy_from_oldest_file", lambda self: None)
            while len(store._journal.files) <= SMALL.journal_files_max:
                await grow(store, busy, 40)
                await store.flush()
        oldest = min(journal_files(disk))
        gate, commit = asyncio.Event(), disk.commit

        async def held_up(*args: Any, **options: Any) -> None:
            await gate.wait()
            await commit(*args, **options)

        monkeypatch.setattr(disk, "commit", held_up)
        store._journal.copy_from_oldest_file()
        copied = asyncio.ensure_future(store._journal.checkpoint(()))
        await asyncio.sleep(0.01)
        await store._journal.files.release_unneeded()
        found = durable_part(disk)
        gate.set()
        await copied
        await store._journal.files.release_unneeded()
        assert oldest not in journal_files(disk)
        again = await BrokerStore.open(found, SMALL, disk_id=DISK_ID)
        assert await contents(again.logs[1]) == expected
        await again.close()

    run(main())


def test_one_append_larger_than_a_journal_file() -> None:
    async def main() -> None:
        disk = SimDisk()
        store = await BrokerStore.open(disk, SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        entries: list[Entry] = []
        for index in range(1, 40):
            previous = entries[-1] if entries else None
            entries.append(Writer(log).entry(1, index=index, size=1500, previous=previous))
        await append(store, log, entries)
        await grow(store, log, 3)
        store, disk = await reopen(store, disk, clean=False)
        assert len(await contents(store.logs[1])) == 42

    run(main())


def test_rewritten_entries_do_not_truncate_the_entries_after_them() -> None:
    """Before its oldest file is dropped, the journal copies that file's entries to the newest one. The power
    may fail after only one entry is copied.

    Replay must not treat that copy as a truncation, because the later entries were acknowledged.
    """

    async def scenario() -> None:
        store = await BrokerStore.open(SimDisk(), SMALL, disk_id=DISK_ID)
        log = await store.create(spec(1))
        entries = await grow(store, log, 5)
        replica = ReplicaReplay()
        for position, entry in enumerate([*entries, entries[1]]):
            body = memoryview(bytes(entry.frame))
            replica.add(position // 5, Record(position, RecordKind.ENTRY, 1, body))
        found = replica.result().entries
        assert [each.header.index for each in found] == [1, 2, 3, 4, 5]
        assert [each.sequence for each in found] == [0, 1, 0, 0, 0]
        await store.close()

    run(scenario())
