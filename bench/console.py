"""Measures the load that an open console page puts on three brokers, and how soon the page shows data.

    python bench/console.py 100 10000         partition counts to test, with 100 partitions per topic

The simulated page requests the cluster's health and its own content every two seconds, as the Overview and
Topics pages do.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
import threading
import time
import urllib.request
from pathlib import Path
from typing import Final

from contenders.base import cpu_seconds
from partitions import Trio, create, found_cluster

import raftlog
from raftlog.client.log import Log
from raftlog.console.server import Console

PARTITIONS_EACH: Final = 100
EVERY_S: Final = 2.0
MEASURED_S: Final = 30.0


def ask(console: Console, question: str) -> float:
    """Returns how long the answer took, in seconds."""
    token = console.url.partition("#token=")[2]
    address = f"http://127.0.0.1:{console.port}/api/{question}"
    request = urllib.request.Request(address, headers={"Authorization": f"Bearer {token}"})
    begin = time.perf_counter()
    with urllib.request.urlopen(request) as answer:
        answer.read()
    return time.perf_counter() - begin


def cores(pids: list[int]) -> float:
    """The share of a core that these processes use."""
    before = cpu_seconds(pids)
    time.sleep(MEASURED_S)
    return (cpu_seconds(pids) - before) / MEASURED_S


def measure(folder: Path, partitions: int) -> dict[str, float]:
    """All figures."""
    trio = Trio(folder, asyncio.run(found_cluster(folder)))
    closed = threading.Event()
    try:
        with Log(trio.bootstrap) as log:
            create(trio, log, partitions, max(partitions // PARTITIONS_EACH, 1))
            before = cores(trio.pids)
            begin = time.perf_counter()
            with raftlog.console(log) as console:
                ask(console, "overview")
                first_s = time.perf_counter() - begin

                def page() -> None:
                    while not closed.wait(EVERY_S):
                        ask(console, "status")
                        ask(console, "topics?sort=-lag")

                opened = threading.Thread(target=page)
                opened.start()
                try:
                    with_page = cores(trio.pids)
                    search_s = ask(console, "topics?search=t")
                finally:
                    closed.set()
                    opened.join()
            idle = (before + cores(trio.pids)) / 2  # it may still fall after so many partitions were created
    finally:
        for member in trio.members:
            member.kill()
            member.wait()
    return {
        "from raftlog.console() to the first page, s": first_s,
        "a search among the topics, ms": search_s * 1000,
        "no page, % of a core of three brokers": idle * 100,
        "a page is open, % of a core of three brokers": with_page * 100,
    }


def main() -> None:
    """Measure, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("partitions", type=int, nargs="+")
    for partitions in parser.parse_args().partitions:
        with tempfile.TemporaryDirectory() as folder:
            for figure, value in measure(Path(folder), partitions).items():
                print(f"{partitions:6} partitions  {value:8.2f}  {figure}", flush=True)


if __name__ == "__main__":
    main()
