"""Reads the last records of a partition, like `raftlog consume --from -5`."""

from collections import deque

import raftlog


def last_records(log: raftlog.Log, topic: str, partition: int, count: int) -> list[raftlog.Record]:
    """Look further and further back, because markers, aborted and compacted records have offsets too."""
    bounds = log.describe_topic(topic).partitions[partition]
    distance = count
    while True:
        start = max(bounds.committed - distance, bounds.start_offset)
        with log.consumer(assign=[(topic, partition)]) as consumer:
            consumer.seek((topic, partition), start)
            records = deque(consumer.records(until="end"), maxlen=count)
        if len(records) == count or start == bounds.start_offset:
            return list(records)
        distance *= 2


log = raftlog.start()
log.create_topic("audit", partitions=1, exist_ok=True)
for number in range(8):
    with log.once(f"audit-{number}") as txn:
        txn.send("audit", {"number": number})

print([record.json()["number"] for record in last_records(log, "audit", 0, 5)])
