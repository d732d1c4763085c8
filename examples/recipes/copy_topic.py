"""Copies a topic to one with other partitions. It keeps each key's order and the tombstones, but not the
offsets.

You can run this while the producers are writing. To switch over, stop them, run it once more, and start all
clients on the new topic.
"""

import raftlog


def copy(record: raftlog.Record) -> raftlog.Output:
    return raftlog.Output(record.value, record.key, headers=record.headers)


log = raftlog.start()
log.create_topic("accounts", partitions=3, config={"cleanup_policy": "compact"}, exist_ok=True)
log.create_topic("accounts-12", partitions=12, config={"cleanup_policy": "compact"}, exist_ok=True)
with log.producer() as producer:
    producer.send_batch("accounts", ["12 EUR", "30 EUR"], keys=["ann", "bob"])

stats = log.process("accounts", "accounts-12", "copy-accounts", copy, until="end").wait()
print(stats.records_out, "records copied")
