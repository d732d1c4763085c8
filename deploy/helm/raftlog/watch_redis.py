"""Runs beside Ray's head, and exits with 0 once the head has lost its connection to a working Redis.

If Redis's node loses power, nothing closes that connection, and Ray waits on it for about 17 minutes. No pod
can join Ray in that time. A restart ends the wait, but also ends the jobs on the head, so a timeout is not
enough evidence: Redis itself has to report that the head is no longer among its clients.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterable, Iterator
from io import BufferedRWPair

INTERVAL_S = 10
TIMEOUT_S = 5
CONFIRMATIONS = 3
"""How many checks in a row must find no connection. The delay lets a head reconnect or exit by itself."""


def request(redis: BufferedRWPair, *words: bytes) -> bytes:
    """Send a command, and return its response, which must be a string or an integer."""
    redis.write(b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(each), each) for each in words))
    redis.flush()
    line = redis.readline()
    if not line.endswith(b"\r\n") or not line.startswith((b"+", b":", b"$")):
        raise ConnectionError(f"expected a result of {words[0].decode()}, got {line!r}")
    if line.startswith(b"$"):
        line = redis.read(size := int(line[1:]) + 2)
        if len(line) < size:
            raise ConnectionError("the connection closed in the middle of a response")
        return line[:-2]
    return line[1:-2]


def is_head_connected(address: str, password: str) -> bool:
    """Return whether Redis has another client from this pod. Raise OSError if Redis is not working."""
    host, _, port = address.rpartition(":")
    with socket.create_connection((host, int(port)), TIMEOUT_S) as link, link.makefile("rwb") as redis:
        request(redis, b"AUTH", os.fsencode(password))
        request(redis, b"DBSIZE")  # This fails while Redis loads its data, when a new head could not start.
        own_id = request(redis, b"CLIENT", b"ID")
        hosts = {}
        for line in request(redis, b"CLIENT", b"LIST").splitlines():
            fields = dict(field.split(b"=", 1) for field in line.split())
            hosts[fields[b"id"]] = fields[b"addr"].rpartition(b":")[0]
    # The network may translate addresses, so take this pod's address from Redis's list.
    return hosts.pop(own_id) in hosts.values()


def checks(address: str, password: str) -> Iterator[bool | None]:
    """Yield at each interval whether the head is connected, or None if Redis is down or slow."""
    while True:
        try:
            yield is_head_connected(address, password)
        except OSError as error:
            print(f"raftlog cannot check Redis at {address}: {error}", flush=True)
            yield None
        time.sleep(INTERVAL_S)


def finds_lost_connection(results: Iterable[bool | None]) -> bool:
    """Return True as soon as the checks show that a head which was connected has lost its connection."""
    was_connected, misses = False, 0
    for is_connected in results:
        was_connected = was_connected or is_connected is True
        misses = misses + 1 if was_connected and is_connected is False else 0
        if misses == CONFIRMATIONS:
            return True
    return False


if __name__ == "__main__":
    # KubeRay sets both variables. The checks never end, so the call returns only after a loss.
    finds_lost_connection(checks(os.environ["RAY_REDIS_ADDRESS"], os.environ["REDIS_PASSWORD"]))
    print("raftlog restarts Ray's head, because Redis is working, but no longer has the head's connection.")
