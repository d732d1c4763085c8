"""Remembers the calls that have become dead letters outside their step, until a step reaches them."""

from collections.abc import Iterable

from raftlog.processing.item import CallId, Item, call_id
from raftlog.record.types import Record


class SkippedCalls:
    """The dead letters that are decided but not committed. They outlast a rollback."""

    def __init__(self) -> None:
        self.by_call: dict[CallId, Item[Record]] = {}
        self._without_time: set[CallId] = set()
        """The records whose timestamp function has hung, and so must not be called again."""
        self._unused: set[CallId] = set()
        """The calls that a step has yet to reach, either for the first time or again after a rollback."""

    @property
    def are_all_used(self) -> bool:
        """Whether no upcoming call is to be skipped. Only then may records be processed in bulk."""
        return not self._unused

    def add(self, item: Item[Record], *, lacks_time: bool = False) -> None:
        """Remember a dead letter until it is committed."""
        identity = call_id(item.record)
        self.by_call[identity] = item
        self._unused.add(identity)
        if lacks_time:
            self._without_time.add(identity)

    def lacks_time(self, record: Record) -> bool:
        """Return whether a record is skipped because its timestamp function has hung."""
        return call_id(record) in self._without_time

    def take(self, record: Record) -> Item[Record] | None:
        """Return the dead letter for a record or a timer, or None if its call is not to be skipped."""
        identity = call_id(record)
        self._unused.discard(identity)
        return self.by_call.get(identity)

    def note_committed(self, items: Iterable[Item[Record]]) -> None:
        """Forget the dead letters among these items."""
        if self.by_call:
            for item in items:
                self.by_call.pop(call_id(item.record), None)
            self._drop_forgotten()

    def note_rollback(self) -> None:
        """Expect each of the calls again."""
        self._unused = set(self.by_call)

    def note_revoked(self, index: int) -> None:
        """Forget the dead letters of a partition."""
        self.by_call = {
            identity: item for identity, item in self.by_call.items() if item.record.partition != index
        }
        self._drop_forgotten()

    def _drop_forgotten(self) -> None:
        self._unused.intersection_update(self.by_call)
        self._without_time.intersection_update(self.by_call)
