"""Counts clicks by the minute: for each user, and for each page with hand-built stages and with ``regroup``.
It also counts them in hopping windows, joins them with views, and mirrors Kafka's topic ``payments``.

This program is written for release 1.5.0. ``count_clicks.py NAME KAFKA UNTIL`` sends each batch of clicks on
stdin with ``log.once``, adds a view for each click, and processes all records. The ``regroup`` stage grows
with the second batch, and again with the fourth. Without UNTIL, the program keeps running as a deployment,
and notes in the topic ``runs`` which version it has imported.
"""

import json
import sys

import raftlog

name, kafka, until = sys.argv[1], sys.argv[2], sys.argv[3] if len(sys.argv) > 3 else None
log = raftlog.connect()
log.create_topic("runs", exist_ok=True)
results = [f"{name}-{each}" for each in ("users", "by-page", "pages", "regrouped", "hopping", "pairs")]
for topic in ("clicks", "views", *results):
    log.create_topic(topic, partitions=3, exist_ok=True)

if until is None:
    with log.producer() as producer:
        producer.send("runs", raftlog.__version__.encode())
batches = json.load(sys.stdin) if until else []
for number, batch in enumerate(batches):
    with log.once(f"batch-{number}") as txn:
        for user, page, second in batch:
            txn.send("clicks", page.encode(), key=user.encode(), timestamp_ms=second * 1000)
            txn.send("views", page.encode(), key=user.encode(), timestamp_ms=second * 1000)


def key_by_page(click):
    return raftlog.Output(b"click", key=click.value)


def seconds_of(click, view):
    return json.dumps([click.timestamp_ms // 1000, view.timestamp_ms // 1000]).encode()


mirror = log.mirror(
    f"{name}-payments", {"bootstrap.servers": kafka}, source="payments", until=until and "end"
)
count = raftlog.windows.tumbling("1m", lambda clicks, record: clicks + 1, initial=0)
named_count = raftlog.windows.tumbling("1m", raftlog.agg.count())
hopping = raftlog.windows.hopping("4m", "5s", raftlog.agg.count())
join = raftlog.joins.interval(seconds_of, before="10s", after="10s")
regrouped = raftlog.regroup("clicks", key_by_page, partitions=3 * 2 ** min(len(batches) // 2, 2))
for source, sink, fn, event_time in (
    ("clicks", f"{name}-users", count, raftlog.EventTime("20s")),
    ("clicks", f"{name}-by-page", key_by_page, raftlog.EventTime("20s", forward=True)),
    (f"{name}-by-page", f"{name}-pages", count, raftlog.EventTime("upstream")),
    (regrouped, f"{name}-regrouped", named_count, raftlog.EventTime("20s")),
    ("clicks", f"{name}-hopping", hopping, raftlog.EventTime("20s")),
    (["clicks", "views"], f"{name}-pairs", join, raftlog.EventTime("20s")),
):
    stage = log.process(source, sink, sink, fn, event_time=event_time, until=until)
    if until is not None:
        stage.wait()
mirror.wait()
stage.wait()
