"""Measures how fast the console searches records, and how fast it serves other requests during a search.

Each of the three brokers runs in its own process.

    python bench/search.py 1000000         the number of records, of 1,000 bytes each
"""

from __future__ import annotations

import argparse
import asyncio
import json
import tempfile
import threading
import time
import urllib.request
from http.client import HTTPResponse
from pathlib import Path
from typing import Final

from partitions import Trio, found_cluster

import raftlog
from raftlog.client.log import Log
from raftlog.console.server import Console

RECORD_BYTES: Final = 1_000
BATCH: Final = 10_000
PARTITIONS: Final = 6


def ask(console: Console, question: str) -> HTTPResponse:
    """Ask the console as its page does."""
    token = console.url.partition("#token=")[2]
    address = f"http://127.0.0.1:{console.port}/api/{question}"
    answer: HTTPResponse = urllib.request.urlopen(
        urllib.request.Request(address, headers={"Authorization": f"Bearer {token}"})
    )
    return answer


def search(console: Console, begin: str, text: str) -> tuple[float, int, list[float]]:
    """Seconds until a search has ended, how many offsets it has looked at, and how long others waited for an
    answer meanwhile."""
    ended = threading.Event()
    waits: list[float] = []

    def ask_others() -> None:
        while not ended.wait(0.02):
            asked = time.perf_counter()
            ask(console, "status").read()
            waits.append(time.perf_counter() - asked)

    other = threading.Thread(target=ask_others)
    other.start()
    try:
        asked = time.perf_counter()
        with ask(console, f"records?topic=searched&from={begin}&search={text}") as answer:
            looked_at = [json.loads(line)["looked_at"] for line in answer][-1]
        return time.perf_counter() - asked, looked_at, sorted(waits)
    finally:
        ended.set()
        other.join()


def measure(folder: Path, records: int) -> None:
    """Print all figures."""
    trio = Trio(folder, asyncio.run(found_cluster(folder)))
    try:
        with Log(trio.bootstrap) as log:
            log.create_topic("searched", partitions=PARTITIONS)
            with log.producer(compression="none") as producer:
                for first in range(0, records, BATCH):
                    values = [b"%-*d" % (RECORD_BYTES, first + each) for each in range(BATCH)]
                    producer.send_batch("searched", values).result()
            with raftlog.console(log) as console:
                ask(console, "status").read()
                for what, begin, text in (
                    ("the first page", "end", ""),
                    ("a search, newest first", "end", "nowhere"),
                    ("a search, oldest first", "start", "nowhere"),
                ):
                    seconds, looked_at, waits = search(console, begin, text)
                    print(f"{seconds:6.2f} s  {what}: {looked_at:,} records", flush=True)
                    if waits:
                        median, longest = waits[len(waits) // 2] * 1000, waits[-1] * 1000
                        print(f"          other answers meanwhile: {median:.0f} ms, at most {longest:.0f} ms")
    finally:
        for member in trio.members:
            member.kill()
            member.wait()


def main() -> None:
    """Measure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("records", type=int, nargs="?", default=1_000_000)
    with tempfile.TemporaryDirectory() as folder:
        measure(Path(folder), parser.parse_args().records)


if __name__ == "__main__":
    main()
