"""A client's history of operations and results, as one JSON object per line. Each event has a ``kind`` and
the time ``t`` at which it was recorded, in seconds of the monotonic clock, which all processes of a machine
share.

=================  ===========================================================================================
kind               fields
=================  ===========================================================================================
acknowledged       topic, partition, offset, value. The offset may be null after a retry by librdkafka
failed             topic, partition, value, error, maybe: whether it may have been written
deleting           topic, key: a tombstone is about to be sent
opened             topic, and group if it is a member; uncommitted: whether the new reader sees all records
read               topic, records: a list of [partition, offset, value]
end                topic: a reader has reached the end of the topic
positions          group, since: when the query began, at: "topic/partition" -> committed offset
position committed group, at: the offsets of a member's acknowledged commit, in the same form
began              topic, transaction, size
committing         topic, transaction
committed          topic, transaction
aborted            topic, transaction: it was aborted, or certainly did not commit
trouble            error
=================  ===========================================================================================

A value is ``WRITER:NUMBER``, or ``WRITER:TRANSACTION:INDEX:SIZE`` for a record of a transaction. Each is
written once.
"""

import json
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

Event = dict[str, Any]


class History:
    """Appends events to a file. It is thread-safe, and recorded events survive if the client is killed."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("a", buffering=1)
        self._lock = threading.Lock()

    @staticmethod
    def now() -> float:
        """Return the time of the monotonic clock that all histories share."""
        return time.monotonic()

    def note(self, kind: str, **fields: Any) -> None:
        with self._lock:
            line = json.dumps({"kind": kind, "t": round(self.now(), 4), **fields}, separators=(",", ":"))
            self._file.write(line + "\n")

    def close(self) -> None:
        self._file.close()


def load(path: Path) -> list[Event]:
    """Read a history, skipping the incomplete last line that a killed client may leave."""
    events: list[Event] = []
    with path.open() as lines:
        for line in lines:
            if line.endswith("}\n"):
                events.append(json.loads(line))
    return events


def merge(histories: Iterable[tuple[str, list[Event]]]) -> list[Event]:
    """Merge the histories of several clients in time order, and add the client's name to each event as
    ``who``.
    """
    events = [{**event, "who": who} for who, history in histories for event in history]
    return sorted(events, key=lambda event: event["t"])
