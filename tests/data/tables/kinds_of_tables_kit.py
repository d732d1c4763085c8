"""Helpers that test_kinds_of_tables.py shares with other tests."""

from __future__ import annotations

import json
from typing import Any

import raftlog


def send(log: raftlog.Log, topic: str, *records: tuple[Any, Any]) -> None:
    """Send (key, value) pairs as JSON. A value of None is sent as a tombstone."""
    log.create_topic(topic, partitions=2, exist_ok=True)
    with log.producer() as producer:
        for key, value in records:
            producer.send(topic, value and json.dumps(value).encode(), key=json.dumps(key).encode())
