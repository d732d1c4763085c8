"""Times ``raftlog produce`` with half a million lines from a pipe, including the start of its process.

The topics have six partitions. All records are read back, and compared with the lines.
"""

import json
import pickle
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

from _fleet import Fleet

import raftlog

LINES: Final = 500_000
COMMAND: Final = """
import pickle, sys
import raftlog
from raftlog.cli.main import app
from raftlog.cli.session import Session

def connect(_):
    return raftlog.Log(pickle.loads(bytes.fromhex(sys.argv[1])))

app(sys.argv[2:], obj=Session(connect=connect, start=None, shutdown=None, plan=None))
"""
"""Runs the command against brokers that are not on Ray."""


def measure(fleet: Fleet, log: raftlog.Log, topic: str, lines: list[bytes], *, has_keys: bool) -> float:
    """Return the seconds from the start of the command until its end."""
    log.create_topic(topic, 6)
    options = ["--jsonl", "--key", "customer"] if has_keys else []
    command = [sys.executable, "-c", COMMAND, pickle.dumps(fleet.bootstrap).hex(), "produce", topic, "-q"]
    data = b"\n".join(lines) + b"\n"

    began = time.perf_counter()
    subprocess.run([*command, *options], input=data, check=True)
    seconds = time.perf_counter() - began

    with log.consumer(topic) as consumer:
        found = [(record.value, record.key) for record in consumer.records(until="end")]
    expected = {line: line.split(b'"')[3] if has_keys else None for line in lines}
    if len(found) != len(lines) or dict(found) != expected:
        raise ValueError(f"expected topic {topic!r} to have each line once, with its key")
    return seconds


if __name__ == "__main__":
    count = round(LINES * float(sys.argv[1]))
    template = b'{"customer":"c%d","order":%d,"cents":%d,"status":"paid"}'
    orders = [template % (number * 7919 % 10_000, number, number % 977) for number in range(count)]
    with (
        tempfile.TemporaryDirectory() as folder,
        Fleet(Path(folder)) as fleet,
        raftlog.Log(fleet.bootstrap) as log,
    ):
        plain_s = measure(fleet, log, "plain", orders, has_keys=False)
        keyed_s = measure(fleet, log, "keyed", orders, has_keys=True)
    title = f"`raftlog produce` of {count:,} lines"
    print(json.dumps({f"{title}, s": plain_s, f"{title} with `--jsonl --key`, s": keyed_s}))
