"""The kinds of anomalies that the checker finds. ``checker`` describes each of them."""

from dataclasses import dataclass
from enum import Enum


class Kind(Enum):
    INCONSISTENT_OFFSETS = "inconsistent offsets"
    DUPLICATE = "duplicate"
    LOST_WRITE = "lost write"
    UNSEEN = "unseen"
    ABORTED_READ = "aborted read"
    INTERMEDIATE_READ = "intermediate read"
    PRECOMMITTED_READ = "precommitted read"
    GARBAGE_READ = "garbage read"
    POLL_SKIP = "poll skip"
    NON_MONOTONIC_POLL = "non-monotonic poll"
    STALE_END = "stale end"
    SEND_SKIP = "send skip"
    NON_MONOTONIC_SEND = "non-monotonic send"
    WRITE_CYCLE = "write cycle"
    INFORMATION_CYCLE = "information cycle"
    CONSUME_COUNT = "consume count"


@dataclass(frozen=True, slots=True)
class Anomaly:
    """One anomaly in a history."""

    kind: Kind
    text: str

    def __str__(self) -> str:
        return f"{self.kind.value}: {self.text}"


def show(value: bytes) -> str:
    """Format a value for a message, truncated to 40 bytes."""
    return repr(value if len(value) <= 40 else value[:40] + b"...")
