"""Records that exist only in the archive's volumes, and a restore point that precedes some mistakes."""

from __future__ import annotations

from pathlib import Path

from waiting import until

import raftlog
from tests.stored.fixture import ARCHIVE, ARCHIVE_LEVEL, CLUSTER, Manifest, send, values

LEVEL = ARCHIVE_LEVEL
STATE_LEVEL = 8
POINTS_LEVEL = 10
"""Earlier levels cannot name a restore point, so the manifest has the number of one."""
SEGMENT_BYTES = 64 << 10
COLD = [b"%04d" % number * (SEGMENT_BYTES // 4) for number in range(12)]
"""Each of these values fills a segment, and becomes a volume."""
POINT = "before-mistakes"


def write(log: raftlog.Log, manifest: Manifest) -> None:
    write_cold(log)
    for topic in ("prices", "clicks", "counts"):
        log.create_topic(topic)
    log.create_topic("saved", config={"flush": "archive"})
    send(log, "prices", b"1", b"2", b"3")
    log.commit_offsets("shop", {("prices", 0): 2})
    if manifest.level >= STATE_LEVEL:
        send(log, "clicks", b"", b"", key=b"ann")
        count_clicks(log, step=1)

    send(log, "saved", b"before the point")
    if manifest.level >= POINTS_LEVEL:
        log.keep_points("7d")
        log.mark_point(POINT, keep="30d")
        manifest.notes["point"] = POINT
    else:
        manifest.notes["point"] = max(int(cut.name, 16) for cut in Path("archive", CLUSTER, "cuts").iterdir())

    log.delete_topic("prices")
    if manifest.level >= STATE_LEVEL:
        send(log, "clicks", b"", key=b"ann")
        count_clicks(log, step=100)
    if manifest.level >= POINTS_LEVEL:
        log.restore_topic("prices", POINT, new_name="prices-copy")
    # The acknowledgement of this record means that the archive has everything that was written before it.
    send(log, "saved", b"after the point")


def write_cold(log: raftlog.Log) -> None:
    log.create_topic("cold", config={"segment_bytes": SEGMENT_BYTES, "local_retention_bytes": 0})
    with log.producer(transactional_id="cold", compression="none") as producer:
        txn = producer.transaction().begin()
        txn.send("cold", b"aborted").result()
        txn.abort()
    with log.producer(compression="none") as producer:
        for value in COLD:
            producer.send("cold", value).result()
    until(
        "the disks have dropped the archived records",
        lambda: log.describe_topic("cold").partitions[0].size_bytes < 3 * SEGMENT_BYTES,
    )


def count_clicks(log: raftlog.Log, step: int) -> None:
    def count(record: raftlog.Record, state: raftlog.KeyState) -> bytes:
        state.value = (state.value or 0) + step
        return b"%d" % state.value

    log.process("clicks", "counts", "count", count, state=raftlog.State(), until="end").wait()


def check(log: raftlog.Log, manifest: Manifest) -> None:
    assert values(log, "cold") == COLD
    send(log, "saved", b"today")
    assert values(log, "saved") == [b"before the point", b"after the point", b"today"]

    point = manifest.notes["point"]
    assert not raftlog.backups.verify(ARCHIVE, point, name=CLUSTER, all_data=True).problems
    if manifest.level >= POINTS_LEVEL:
        assert log.find_point(POINT).names == (POINT,)
        assert values(log, "prices-copy") == [b"1", b"2", b"3"]

    log.restore_topic("prices", point)
    assert values(log, "prices") == [b"1", b"2", b"3"]
    assert values(log, "prices", group="shop") == [b"3"]

    if manifest.level >= STATE_LEVEL:
        log.rewind_group("count", point)
        count_clicks(log, step=1)
        assert values(log, "counts") == [b"1", b"2", b"102", b"3"]


def check_at_point(log: raftlog.Log, manifest: Manifest) -> None:
    """Check a cluster that was restored as a whole to the restore point."""
    assert values(log, "cold") == COLD
    assert values(log, "saved") == [b"before the point"]
    send(log, "prices", b"4")
    assert values(log, "prices", group="shop") == [b"3", b"4"]

    if manifest.level >= STATE_LEVEL:
        send(log, "clicks", b"", key=b"ann")
        count_clicks(log, step=1)
        assert values(log, "counts") == [b"1", b"2", b"3"]
