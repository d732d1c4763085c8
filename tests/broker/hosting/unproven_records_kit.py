"""Helpers that test_unproven_records.py shares with other tests."""

from __future__ import annotations

from tests.broker.host_kit import Host
from tests.broker.hosting.passing_read_errors_kit import flush

RECORDS = 40


def fill(host: Host, count: int = RECORDS, size: int = 1000) -> Host:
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
