"""A deployed program that adds up the model's scores in windows of ten seconds."""

from __future__ import annotations

import json

import raftlog

totals = raftlog.windows.tumbling(
    "10s", lambda total, each: total + json.loads(each.value)["score"], initial=0
)
event_time = raftlog.EventTime(timestamp=lambda each: 1000 * json.loads(each.value)["second"], lateness="0s")
raftlog.connect().process("scores", "totals", "window", totals, event_time=event_time).wait()
