"""Helpers that test_classic_group_coordinator.py shares with other tests."""

from __future__ import annotations

import struct


def subscription(*topics: str) -> bytes:
    """Encode Kafka's ConsumerProtocolSubscription, version 0."""
    names = b"".join(struct.pack(">h", len(topic)) + topic.encode() for topic in topics)
    return struct.pack(">hi", 0, len(topics)) + names + struct.pack(">i", -1)
