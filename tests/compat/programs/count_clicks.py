"""Counts clicks by the minute: for each user, and for each page with hand-built stages and with ``regroup``.

This program is written for release 1.3.0. ``count_clicks.py NAME UNTIL`` sends the clicks that stdin lists,
and processes all clicks. Without UNTIL, the program keeps running as a deployment, and notes in the topic
``runs`` which version it has imported.
"""

import json
import sys

import raftlog

name, until = sys.argv[1], sys.argv[2] if len(sys.argv) > 2 else None
log = raftlog.connect()
log.create_topic("runs", exist_ok=True)
for topic in ("clicks", f"{name}-users", f"{name}-by-page", f"{name}-pages", f"{name}-regrouped"):
    log.create_topic(topic, partitions=3, exist_ok=True)

with log.producer() as producer:
    if until is None:
        producer.send("runs", raftlog.__version__.encode())
    else:
        for user, page, second in json.load(sys.stdin):
            producer.send("clicks", page.encode(), key=user.encode(), timestamp_ms=second * 1000)


def key_by_page(click):
    return raftlog.Output(b"click", key=click.value)


count = raftlog.windows.tumbling("1m", lambda clicks, record: clicks + 1, initial=0)
named_count = raftlog.windows.tumbling("1m", raftlog.agg.count())
for source, sink, fn, event_time in (
    ("clicks", f"{name}-users", count, raftlog.EventTime("20s")),
    ("clicks", f"{name}-by-page", key_by_page, raftlog.EventTime("20s", forward=True)),
    (f"{name}-by-page", f"{name}-pages", count, raftlog.EventTime("upstream")),
    (raftlog.regroup("clicks", key_by_page), f"{name}-regrouped", named_count, raftlog.EventTime("20s")),
):
    stage = log.process(source, sink, sink, fn, event_time=event_time, until=until)
    if until is not None:
        stage.wait()
stage.wait()
