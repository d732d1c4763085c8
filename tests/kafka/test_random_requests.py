"""Sends requests with random values and random bytes. Each must get a response or close its connection, and
no handler may crash.
"""

import contextlib
import logging
import random
import struct

import pytest
from kio.index import load_request_schema

from raftlog.kafka.apis import APIS, Api
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client, decode, encode, random_values

REQUESTS = 600


def random_request(api: Api, rng: random.Random) -> tuple[int, bytes, bool]:
    """Return a random request's version, its frame, and whether the frame is uncorrupted."""
    version = rng.randint(api.lowest, api.highest)
    data = bytearray(encode(api.name, version, **random_values(load_request_schema(api.key, version), rng)))
    header = 18  # This is the size of the length prefix and the request header.
    if len(data) <= header or rng.random() < 0.5:
        return version, bytes(data), True
    if rng.random() < 0.2:
        del data[rng.randrange(header, len(data)) :]
        data[:4] = struct.pack(">i", len(data) - 4)
    for _ in range(rng.choice([1, 2, 8])):
        data[rng.randrange(header, len(data) + 1) - 1] = rng.choice([0, 127, 128, 255, rng.randrange(256)])
    return version, bytes(data), False


def test_random_requests_do_not_harm_the_broker(caplog: pytest.LogCaptureFixture) -> None:
    rng = random.Random(1)
    with LocalCluster(kafka=True) as cluster, Client(cluster.kafka_servers) as witness:
        # Send a first request, because the broker closes connections that stay silent at the start.
        witness.ask("api_versions", 3)
        cluster.log.create_topic("t", partitions=2)
        for _ in range(REQUESTS):
            api = rng.choice(list(APIS.values()))
            version, data, is_intact = random_request(api, rng)
            with Client(cluster.kafka_servers) as client:
                # Some requests block until other members or records arrive, so do not wait long.
                client.socket.settimeout(0.02)
                client.send(data)
                with contextlib.suppress(TimeoutError):
                    answer = client.receive()
                    if answer and is_intact:
                        decode(api.name, version, answer)
        assert witness.ask("api_versions", 3).api_keys
    # Ignore the logger "raftlog.client", where another test's unclosed producer may log an error when it is
    # garbage-collected.
    brokers = ("raftlog.kafka", "raftlog.broker", "asyncio")
    errors = [each for each in caplog.records if each.levelno >= logging.ERROR]
    bugs = [each.getMessage() for each in errors if each.name in brokers]
    assert not bugs
