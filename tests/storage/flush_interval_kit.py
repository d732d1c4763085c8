"""Helpers that test_flush_interval.py shares with other tests."""

from __future__ import annotations

from dataclasses import replace

import msgspec

from raftlog.storage.config import ReplicaSpec
from tests.storage.storage_kit import SMALL, spec

INTERVAL_MS = 200
CALM = replace(SMALL, idle_sync_mark_seconds=60.0, journal_bytes=1 << 20, flush_bytes=1 << 20)
"""Settings that postpone the store's background syncs, which could otherwise hide a missing sync."""


def loose(replica_id: int = 1, interval_ms: int = INTERVAL_MS) -> ReplicaSpec:
    return msgspec.structs.replace(spec(replica_id), flush_interval_ms=interval_ms)
