"""Helpers that damage the replicas of a simulated cluster, and check what becomes of them."""

import asyncio
from typing import Any

import pytest

from raftlog import PendingLoss
from raftlog.client.admin.health import judge
from raftlog.client.admin.sync_methods import AllMethods
from raftlog.client.admin.topics import Admin
from raftlog.client.consumer.core import ConsumerCore
from raftlog.config import ConsumerConfig
from raftlog.errors import CorruptBatch
from raftlog.record.gap import offsets_between
from raftlog.record.types import TopicPartition
from raftlog.storage import scrubber
from raftlog.storage.segments.segment import SEGMENT_HEADER_BYTES
from raftlog.storage.verify import VerifyReport, verify
from simulator.environment.loop import ConditionTimeout
from simulator.environment.page_cache import PAGE_BYTES
from simulator.environment.sim_cluster import broker_name
from simulator.faults.half_working import empty_caches
from tests.broker.host_kit import TOPIC, Host
from tests.broker.replication.replication_kit import status

# -- damaged segments ----------------------------------------------------------------------------------------

RECORDS = 80
"""The number of records to write, which is enough for several segments."""


def filled(seed: int, brokers: int = 3, **broker: Any) -> Host:
    """A cluster whose partition has several segments, flushed on every broker."""
    host = Host(seed, brokers, **broker)
    host.produce(RECORDS)
    host.wait(host.is_equal)
    for broker_id, broker_ in host.cluster.brokers.items():
        host.cluster.run(broker_.store.flush(), node=broker_name(broker_id))
    return host


def paths_of(host: Host, broker_id: int) -> list[str]:
    """Return the paths of the topic's segments on a running broker."""
    return [segment.path for segment in host.replica(broker_id).log.segments if segment.header_written]


def damage(host: Host, broker_id: int, *places: float, files: slice = slice(None)) -> None:
    """Flip bits in a running broker's segments. ``places`` are fractions of the size of each file's
    frames.
    """
    disk = host.cluster.disks[broker_id]
    for path in paths_of(host, broker_id)[files]:
        size = len(disk.content(path)) - SEGMENT_HEADER_BYTES
        for place in places:
            disk.flip(path, SEGMENT_HEADER_BYTES + int(size * place), 1 << 5)


def forget_indexes(host: Host, broker_id: int) -> None:
    """Remove the index files, so that recovery has to read every frame."""
    disk = host.cluster.disks[broker_id]
    for path in disk.paths():
        if path.endswith(".idx"):
            del disk._nodes[path]


def restart(host: Host, broker_id: int) -> None:
    host.cluster.kill_broker(broker_id)
    host.cluster.start_broker(broker_id)


def verified(host: Host, broker_id: int) -> VerifyReport:
    """Kill the broker, and verify its directory."""
    host.cluster.kill_broker(broker_id)
    disk = host.cluster.disks[broker_id].copy()
    return host.cluster.run(verify(disk))


def evict(host: Host, broker_id: int) -> None:
    """Evict the cached frames, so that later reads come from the segments."""
    log = host.replica(broker_id).log
    log.evict_below(log.flushed_index + 1)


def check_all(host: Host) -> None:
    """Check that the replicas are equal, that a consumer reads every record, and that all files verify."""
    host.wait(host.is_equal)
    assert [record.offset for record in host.consume()] == list(range(host.count))
    for broker_id in list(host.cluster.brokers):
        report = verified(host, broker_id)
        assert not report.problems, report.problems
    host.close()


# -- reading a damaged partition -----------------------------------------------------------------------------


def read_all(host: Host) -> tuple[list[int], list[tuple[int, int]]]:
    """Return the readable offsets, and the ranges that are reported as missing."""
    return host.cluster.run(_read_all(host), node="reader", seconds=300.0)


async def _read_all(host: Host) -> tuple[list[int], list[tuple[int, int]]]:
    client = host.client("reader")
    consumer = ConsumerCore(
        client, ConsumerConfig(auto_offset_reset="earliest"), (TOPIC,), host.loop, host.loop.call_soon
    )
    await consumer.start()
    offsets: list[int] = []
    missing: list[tuple[int, int]] = []
    consumer.assignment.begin_reading(None, await consumer.assignment.end_offsets())
    while not consumer.assignment.all_stopped():
        try:
            offsets += [record.offset for record in consumer.take(1000)]
        except CorruptBatch as error:
            missing.append((error.offset, error.next_offset))
            consumer.seek(TopicPartition(error.topic, error.partition), error.next_offset)
        await asyncio.sleep(0.01)
    await consumer.close()
    await client.close()
    return offsets, missing


def check(host: Host, *, least: int) -> None:
    """Check that every record is either readable or reported as missing, and that at least ``least`` are
    missing.
    """
    offsets, missing = read_all(host)
    (row,) = status(host, 0)
    assert (row.missing, row.fault) == (missing, "")
    lost = [offset for first, end in missing for offset in range(first, end)]
    assert [offsets_between(0, each) for each in sorted(offsets + lost)] == list(range(host.count))
    assert least <= len(lost) < RECORDS / 2


# -- read errors that pass -----------------------------------------------------------------------------------


def flush(host: Host) -> None:
    for broker_id, broker in host.cluster.brokers.items():
        host.cluster.run(broker.store.flush(), node=broker_name(broker_id))
        empty_caches(host.cluster, broker_id)


def fail_reads(host: Host, *broker_ids: int, segment: int = 0, page: int = 5) -> None:
    """Make a page of a segment unreadable on these brokers, or on all. Page -1 is the last one."""
    for broker_id in broker_ids or host.cluster.brokers:
        found = host.replica(broker_id).log.segments[segment]
        number = found.end_position // PAGE_BYTES if page < 0 else page
        host.cluster.disks[broker_id].begin_read_errors(found.path, [number])


def meet_fault(host: Host) -> None:
    """Let a consumer wait at the unreadable records."""
    with pytest.raises(ConditionTimeout):
        host.cluster.run(host._consume("earliest", None), node="consumer", seconds=8.0)
    host.loop.kill("consumer")


def acknowledge_all(host: Host) -> list[str]:
    """Acknowledge the reports of losses, and return what they said."""

    async def acknowledge() -> list[str]:
        admin = Admin(host.client("admin"))
        losses = (await admin.describe_cluster()).losses
        await admin.acknowledge([each.id for each in losses])
        return [each.what for each in losses]

    return host.cluster.run(acknowledge(), node="admin")


# -- records that every replica has lost ---------------------------------------------------------------------


def spoil(host: Host, broker_id: int, *offsets: int) -> None:
    """Flip a bit in each of these records."""
    disk = host.cluster.disks[broker_id]
    empty_caches(host.cluster, broker_id)
    for offset in offsets:
        (segment,) = (
            each
            for each in host.replica(broker_id).log.segments
            if each.base_offset <= offset < each.end_offset
        )
        disk.flip(segment.path, disk.content(segment.path).index(b"%d:xxxx" % offset))


def accept(host: Host, topic: str | None = TOPIC, **options: Any) -> list[PendingLoss]:
    """Call ``log.accept_loss``, and give the brokers time to act on it."""

    accepted = host.cluster.run(AllMethods(host.client("admin")).accept_loss(topic, **options), node="admin")
    host.loop.run_for(0.0 if options.get("dry_run") else 6.0)
    return accepted


def enable_setting(host: Host) -> None:
    async def alter() -> None:
        await Admin(host.client("admin")).alter_topic(TOPIC, config={"unclean_leader_election": True})

    host.cluster.run(alter(), node="admin")
    host.loop.run_for(1.0)


# -- intact records behind damaged ones ----------------------------------------------------------------------

NEWEST_RECORDS = 40


def fill_newest_segment(host: Host, count: int = NEWEST_RECORDS, size: int = 1000) -> Host:
    """Write records to the newest segment, which has no index file yet."""
    host.loop.lift_limits()
    host.loop.on_step = None  # The invariants do not allow for lost entries.
    host.produce(count, size=size)
    host.wait(host.is_equal)
    flush(host)
    return host


def restart_with_damage(host: Host, *offsets: int) -> None:
    """Erase each of these records on every disk, together with the header of the next one."""
    paths = {each: host.replica(each).log.segments[-1].path for each in host.cluster.brokers}
    for broker_id, path in paths.items():
        host.cluster.kill_broker(broker_id)
        disk = host.cluster.disks[broker_id]
        for offset in offsets:
            start, end = (disk.content(path).index(b"%d:xxxx" % each) for each in (offset, offset + 1))
            disk.overwrite(path, start, bytes(end - start))
    host.cluster.start_all()
    host.wait(lambda: host.leader_id is not None)


def count_copies(host: Host, offset: int) -> int:
    return sum(
        b"%d:xxxx" % offset in disk.content(path)
        for disk in host.cluster.disks.values()
        for path in disk.paths()
        if path.endswith(".seg")
    )


# -- scrubbing and health ------------------------------------------------------------------------------------


def problems(host: Host) -> dict[str, str]:
    async def check() -> dict[str, str]:
        client = host.client("operator")
        found = judge(*await Admin(client).survey(10.0)).problems
        await client.close()
        return {each.kind: str(each) for each in found if each.kind != "controller"}

    return host.cluster.run(check(), node="operator")


def scrub(host: Host) -> None:
    host.loop.leap(scrubber.INTERVAL_S)
    host.wait(lambda: all(each.scrubber.age_s < 60 for each in host.cluster.brokers.values()))
    host.loop.run_for(6.0)
