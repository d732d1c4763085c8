"""Measures how much one greedy client slows down other clients, with and without a quota.

    python bench/greedy_client.py               takes half a minute

A well-behaved Kafka client sends one record at a time to one broker, and waits for each acknowledgement. It
runs first alone, then alongside a client that writes as fast as it can, and then again after that client has
been given a quota. The clients and the broker are three processes on this machine.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from typing import Final

from confluent_kafka import Producer

from raftlog.testing import LocalCluster

PROBE: Final = "probe"
FLOOD: Final = "flood"
PAUSE_S: Final = 0.002
QUOTA: Final = 5_000_000
"""Bytes per second of the greedy client."""
WARM_UP_S: Final = 2.0
"""Before each measurement; a burst is over then."""


def _be_greedy(servers: str, seconds: float) -> None:
    """Write as fast as possible; prints the bytes per second."""
    producer = Producer({"bootstrap.servers": servers, "client.id": FLOOD, "linger.ms": 5})
    began, acknowledged = time.perf_counter(), 0

    def delivered(error: object, _: object) -> None:
        nonlocal acknowledged
        acknowledged += error is None

    while time.perf_counter() < began + seconds:
        try:
            producer.produce(FLOOD, b"x" * 1000, on_delivery=delivered)
            producer.poll(0)
        except BufferError:
            producer.poll(0.01)
    print(json.dumps(acknowledged * 1000 / (time.perf_counter() - began)))
    producer.purge()
    producer.flush(WARM_UP_S)


def _be_modest(servers: str, seconds: float) -> None:
    """Send one record after another; prints for how many milliseconds each acknowledgement took."""
    producer = Producer({"bootstrap.servers": servers, "client.id": PROBE, "linger.ms": 0})
    found, until = [], time.perf_counter() + seconds
    while (began := time.perf_counter()) < until:
        producer.produce(PROBE, b"x" * 100)
        producer.flush()
        found.append((time.perf_counter() - began) * 1000)
        time.sleep(PAUSE_S)
    print(json.dumps(found))


def _start(role: str, servers: str, seconds: float) -> subprocess.Popen[bytes]:
    command = [sys.executable, __file__, "--role", role, "--servers", servers, "--seconds", str(seconds)]
    return subprocess.Popen(command, stdout=subprocess.PIPE)


def _result(process: subprocess.Popen[bytes]) -> object:
    return json.loads(process.communicate()[0])


def _measure(servers: str, seconds: float, title: str, *, is_alone: bool = False) -> None:
    greedy = None if is_alone else _start("greedy", servers, seconds + 2 * WARM_UP_S)
    time.sleep(WARM_UP_S)
    found = _result(_start("modest", servers, seconds))
    assert isinstance(found, list)
    found.sort()
    rate = 0.0 if greedy is None else _result(greedy)
    assert isinstance(rate, float)
    median, worst = found[len(found) // 2], found[len(found) * 99 // 100]
    print(
        f"{title:<24} median {median:6.1f} ms   99 % {worst:6.1f} ms   {len(found):5} records   "
        f"greedy client {rate / 1e6:5.1f} MB/s",
        flush=True,
    )


def main() -> None:
    """Measure, or be one of the clients."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seconds", type=float, default=6.0, help="for each of the three measurements")
    parser.add_argument("--role", choices=["greedy", "modest"], help=argparse.SUPPRESS)
    parser.add_argument("--servers", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.role is not None:
        (_be_greedy if options.role == "greedy" else _be_modest)(options.servers, options.seconds)
        return
    with LocalCluster(kafka=True) as cluster:
        for topic in (PROBE, FLOOD):
            cluster.log.create_topic(topic)
        _measure(cluster.kafka_servers, options.seconds, "alone", is_alone=True)
        _measure(cluster.kafka_servers, options.seconds, "beside a greedy client")
        cluster.log.set_quota({"producer_byte_rate": QUOTA}, client_id=FLOOD)
        _measure(cluster.kafka_servers, options.seconds, f"its quota is {QUOTA // 1_000_000} MB/s")


if __name__ == "__main__":
    main()
