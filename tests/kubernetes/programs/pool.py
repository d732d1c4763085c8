"""A Ray job whose pool of workers can run only in an autoscaled worker group, and shrinks to zero."""

from __future__ import annotations

import os

import raftlog


def name_the_pod(record: raftlog.Record) -> bytes:
    return record.value + b" " + os.environ["HOSTNAME"].encode()


with raftlog.connect() as log:
    options = {"label_selector": {"purpose": "pool"}}
    log.process("tasks", "results", "pool", name_the_pod, workers=(0, 1), actor_options=options).wait()
