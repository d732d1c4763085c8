"""The operators behind ``raftlog.joins``.

The records of a stream are buffered in ``chunks``. A due left record whose call fails, or which is not joined
in bulk, is *detached*: it becomes an entry of its own, with a timer that is due. A failure therefore names
one record. The slot of such an entry, and of a version in a table, begins with its side and its event time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftlog.errors import ConfigError
from raftlog.model.stateful import NEVER, KeyState
from raftlog.processing.calling.caller import check_signature, is_async
from raftlog.processing.engine.operator import LATE, Effect, Operator, Scope, entry_too_large
from raftlog.processing.engine.step import Step
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.event_time.partition import PartitionState, TimerRecord
from raftlog.processing.item import Item
from raftlog.processing.joins.chunks import LEFT, OVERHEAD_BYTES, RIGHT, Chunks, encode, whole
from raftlog.processing.joins.runs import JoinRun
from raftlog.processing.stored_state.layout import (
    BLOCKS_FORMAT,
    CHUNK_PREFIX,
    CURSOR,
    SLOT_PREFIX,
    address_of,
    split_address,
    time_slot,
    value_of,
)
from raftlog.processing.stored_state.store import Store
from raftlog.record.types import Headers, Record
from raftlog.util.commands import UNKNOWN_CLUSTER, shell_command

if TYPE_CHECKING:
    from raftlog.client.work.work import Work

_SIDES: Final = b"L", b"R"
TOMBSTONE_MS: Final = 24 * 3600 * 1000
"""A table remembers a deletion for this much event time, so that a late, older value does not undo it."""


class _Body(msgspec.Struct, array_like=True, gc=False):
    """The value of a record's own entry, which is stored as MessagePack."""

    offset: int
    value: bytes | None
    headers: Headers
    is_owed: bool = False
    """In formats 2 to 4, whether the record of a left interval join has had no match yet."""


_decode: Final = msgspec.msgpack.Decoder(_Body).decode


def _body_of(record: Record) -> bytes:
    return encode((record.offset, record.value, record.headers, False))


def _slot_prefix(side: int, at: int) -> bytes:
    """Return the prefix of the slots that hold a side's records with this time."""
    return _SIDES[side] + time_slot(max(at, 0))


def _time_of(slot: bytes) -> int:
    return int.from_bytes(slot[1:9])


def _record_in(part: PartitionState, key: bytes, slot: bytes) -> Record:
    """Return the record that has an entry of its own in this slot."""
    body = _decode(value_of(part.store.entries[address_of(key, slot)]) or b"")
    topic, partition = part.inputs[slot[0] != _SIDES[LEFT][0]].place
    return Record(topic, partition, body.offset, _time_of(slot), key, body.value, body.headers)


class Join(ABC):
    """A function for ``log.process`` that joins two source topics. It requires ``event_time``."""

    @abstractmethod
    def __call__(self, record: Record, state: KeyState) -> Any:
        """Raise TypeError, because a join can only be passed to ``log.process``."""


class JoinOperator(Operator, Join):
    """The engine's side of a :class:`Join`."""

    is_join = True
    """Always True. It identifies a join in modules that cannot import this class."""
    newest_format = BLOCKS_FORMAT
    timer_kind = b"join"
    writes_pairs = False
    """Whether records are joined when they arrive."""
    delay_ms = 0
    """How long after its time a left record is due."""
    _keep_ms: tuple[int | None, int | None] = None, None
    _has_due_records = True
    _time_advice = "their times are within its bounds"

    def __init__(self, combine: Callable[[Record[Any], Any], Any], how: str) -> None:
        if not callable(combine) or is_async(combine):
            raise ConfigError(f"combine must be a regular function of two records, got {combine!r}")
        if how not in ("inner", "left"):
            raise ConfigError(f"how must be 'inner' or 'left', got {how!r}")
        self.combine = combine
        self._how = how

    def identity_for(self, sources: Sequence[str]) -> str:
        """Return the identity, which includes the side of each topic."""
        return f"{self.identity} of {sources[0]!r} with {sources[1]!r}"

    @property
    def expectations(self) -> Mapping[str, str]:
        """The warning to report if the join never finds a match."""
        problem = "the join has never found a match; check that both sides have the same keys"
        return {"match": f"{problem}, and that {self._time_advice}"}

    def check(self, work: Work) -> None:
        """Raise ConfigError unless there are two sources, and ``combine`` accepts two records."""
        if len(work.source) != 2:
            raise ConfigError(f"a join needs two source topics, as in [left, right], got {list(work.source)}")
        check_signature(
            self.combine, [None, None], {}, f"combine={self.combine!r} cannot be called with two records"
        )

    def dead_letter_value(self, slot: bytes, value: bytes) -> bytes:
        """Return the buffered record's own value."""
        return _decode(value).value or b""

    def chunks_of(self, part: PartitionState) -> Chunks:
        """Return the index of a partition's buffered records."""
        places = [source.place for source in part.inputs]
        chunks: Chunks = part.index_of_state or Chunks(part.store, places, self._keep_ms, self.delay_ms)
        part.index_of_state = chunks
        return chunks

    def upgrade(self, part: PartitionState, bytes_max: int) -> None:
        """Move the records of streams into chunks. Formats 2 to 4 have an entry for each."""
        chunks = self.chunks_of(part)
        for address in sorted(address for address in part.store.entries if address.startswith(SLOT_PREFIX)):
            key, slot = split_address(address)
            if (side := _SIDES.index(slot[:1])) != self.table_input:
                is_owed = _decode(value_of(part.store.entries[address]) or b"").is_owed
                chunks.add(side, _record_in(part, key, slot), is_owed or not self.writes_pairs)
                part.store.put(address, None)
        chunks.store(bytes_max)

    # -- which records form pairs ----------------------------------------------------------------------------

    def reads_table_first(self, part: PartitionState) -> bool:
        """Return whether the right input's next records come before the left one's, whatever their times."""
        return False

    def matches_of(self, chunks: Chunks, side: int, record: Record) -> Sequence[Record]:
        """Return the buffered records with which a record is joined when it arrives."""
        return ()

    @abstractmethod
    def partner_when_due(self, part: PartitionState, left: Record) -> tuple[bool, Record | None]:
        """Return whether to call ``combine`` for a left record that is due, and with which right one."""

    def keep(self, part: PartitionState, side: int, record: Record, is_unmatched: bool) -> None:
        """Buffer a record whose pairs have been written."""
        part.index_of_state.add(side, record, is_unmatched and side == LEFT and self._has_due_records)

    @staticmethod
    def size_of(record: Record) -> int:
        """Return the size of a record's key, value and headers in the state."""
        return (
            len(record.key or b"")
            + len(record.value or b"")
            + (len(encode(record.headers)) if record.headers else 0)
        )

    # -- single records and timers ---------------------------------------------------------------------------

    def _outputs_of(self, scope: Scope, left: Record, right: Record | None, at: int) -> Effect:
        """Call ``combine`` with values of its own, which it may change. The outputs inherit from ``left``."""
        scope.ran_user_code = True
        if right is not None:
            # The join has found a match, so it no longer needs to warn that there never was one.
            scope.part.unseen_events.clear()
        returned = self.combine(scope.deserialized(left), right and scope.deserialized(right))
        return scope.outputs_of(returned, msgspec.structs.replace(left, timestamp_ms=at))

    def on_record(self, scope: Scope, record: Record) -> Any:
        """Join a record with the other side's buffer, unless it is late."""
        scope.ran_user_code = False
        side = int(record.topic != scope.part.inputs[LEFT].place.topic)
        if record.timestamp_ms < scope.watermark and side != self.table_input:
            return LATE

        scope.deserialized(record)  # An unreadable record must fail now, and not in the call of its match.
        if (size := self.size_of(record) + OVERHEAD_BYTES) > scope.bytes_max:
            raise entry_too_large(size, scope.bytes_max)
        matches = self.matches_of(self.chunks_of(scope.part), side, record)
        outputs = Effect()
        for match in map(whole, matches):
            left, right = (match, record) if side else (record, match)
            outputs += self._outputs_of(scope, left, right, max(record.timestamp_ms, match.timestamp_ms))
        scope.pending = side, record, not matches
        return outputs

    def apply(self, step: Step, part: PartitionState, item: Item[Record], pending: Any) -> None:
        """Buffer a record."""
        chunks = self.chunks_of(part)
        self.keep(part, *pending)
        chunks.store(step.call.bytes_max)

    def detach_due(self, part: PartitionState) -> TimerRecord:
        """Give the next due record an entry of its own, and return the record of its timer."""
        chunks = self.chunks_of(part)
        at, key, _, record = chunks.due[0]
        chunks.pop_due()
        slot = _slot_prefix(LEFT, at) + time_slot(record.offset)
        part.store.put(address_of(key, slot), b"%d %s" % (at + self.delay_ms, _body_of(record)))
        return part.timer_record(at + self.delay_ms, key, slot)

    def on_timer(self, scope: Scope, slot: bytes, at: int) -> Effect | None:
        """Join a detached record."""
        scope.ran_user_code = False
        scope.delete(slot)
        left = _record_in(scope.part, scope.key, slot)
        has_pair, right = self.partner_when_due(scope.part, left)
        return self._outputs_of(scope, left, right, left.timestamp_ms) if has_pair else None

    # -- runs ------------------------------------------------------------------------------------------------

    def consume_run(self, step: Step, part: PartitionState) -> bool:
        """Join and buffer the next records, as far as they are punctual, and return whether there were
        any.
        """
        if not step.allows_shortcuts:
            return False
        run = JoinRun(self, step, part)
        run.consume()
        step.flush()
        return run.has_progressed

    def fire_run(self, step: Step, part: PartitionState) -> bool:
        """Join the left records that are due, or free a chunk."""
        at, address = part.store.first_timer(part.watermark) or (0, b"")
        chunks = self.chunks_of(part)
        if address.startswith(CHUNK_PREFIX):
            side, count = chunks.free(address)
            if self.writes_pairs and side == LEFT:
                # Until the join's first match, count each left record as a missed chance to match.
                part.event_opportunities += count
            step.add(Item(part.timer_record(at, b""), kind="timer"), 0)
        elif address != CURSOR:
            return False
        elif step.allows_shortcuts:
            JoinRun(self, step, part).fire()
            step.flush()
        else:
            self.detach_due(part)
        chunks.store(step.call.bytes_max)
        return True


class IntervalJoin(JoinOperator):
    """See :func:`raftlog.joins.interval`.

    Nothing records that a buffered left record has found a match. A left join looks that up when the record
    is due, and so keeps the right records until then.
    """

    writes_pairs = True

    def __init__(
        self, combine: Callable[[Record[Any], Any], Any], how: str, before_ms: int, after_ms: int
    ) -> None:
        super().__init__(combine, how)
        self._before_ms = before_ms
        self._after_ms = after_ms
        self._has_due_records = self.timers_have_outputs = how == "left"
        self.delay_ms = self.output_delay_ms = after_ms if how == "left" else 0
        self._keep_ms = after_ms, before_ms + self.delay_ms

    @property
    def identity(self) -> str:
        """The kind of the join and its bounds."""
        return f"interval(before={self._before_ms}ms, after={self._after_ms}ms, how={self._how})"

    def matches_of(self, chunks: Chunks, side: int, record: Record) -> Sequence[Record]:
        """Return the other side's records with this key that lie within the join's interval."""
        at = record.timestamp_ms
        if side == LEFT:
            return chunks.between(RIGHT, record.key, at - self._before_ms, at + self._after_ms)
        return chunks.between(LEFT, record.key, at - self._after_ms, at + self._before_ms)

    def partner_when_due(self, part: PartitionState, left: Record) -> tuple[bool, Record | None]:
        """Join a left record with None, if it has had no match."""
        return not self.matches_of(self.chunks_of(part), LEFT, left), None


class AsOfJoin(JoinOperator):
    """See :func:`raftlog.joins.as_of`.

    Each *version* of the table is an entry, so that a replaced or deleted value leaves the state at once. Its
    slot has no offset, so that the last of several records with the same time wins. A version that replaces
    another has a timer. When that fires, all earlier left records are done, and the other can be freed.
    """

    is_ordered = True
    table_input = RIGHT
    _time_advice = (
        "the table's rows are not newer than the records: load a lookup table with "
        f"{shell_command('raftlog produce --timestamp 0', cluster=UNKNOWN_CLUSTER)} or timestamp_ms=0"
    )

    @property
    def identity(self) -> str:
        """The kind of the join. ``how`` may change, because it does not affect what is stored."""
        return "as_of()"

    def partner_when_due(self, part: PartitionState, left: Record) -> tuple[bool, Record | None]:
        """Join a left record with the latest version of its key that is not newer."""
        # The worker warns if the join has had many chances to match, but has never matched.
        part.event_opportunities += 1
        key = left.key or b""
        slots = part.store.slots_of(key)
        index = bisect_right(slots, _slot_prefix(RIGHT, left.timestamp_ms)) - 1
        if index >= 0 and slots[index].startswith(_SIDES[RIGHT]):
            version = _record_in(part, key, slots[index])
            if version.value is not None:  # otherwise the row was deleted
                part.unseen_events.clear()
                return True, version
        return self._how == "left", None

    def keep(self, part: PartitionState, side: int, record: Record, is_unmatched: bool) -> None:
        """Buffer a left record until it is due, or add a version to the table."""
        if side == LEFT:
            part.index_of_state.add(side, record, True)
        else:
            self._add_version(part, record)

    def _add_version(self, part: PartitionState, record: Record) -> None:
        store = part.store
        key = record.key or b""
        at = record.timestamp_ms
        body = _body_of(record)
        slot = _slot_prefix(RIGHT, at)
        slots = store.slots_of(key)
        index = bisect_right(slots, slot)
        later = slots[index : index + 1]
        if later and _time_of(later[0]) < part.watermark:
            return  # A newer version has already replaced this late one.
        for other in later:  # That version now replaces one, and so needs a timer.
            value = value_of(store.entries[address_of(key, other)])
            store.put(address_of(key, other), b"%d %s" % (_time_of(other), value))

        # As in Flink, a late version still counts for the left records that have not been joined yet.
        # Otherwise the key would keep an outdated value until it changes again.
        if at < part.watermark:
            self._replace_earlier_versions(store, key, slot, body)
        elif slots or record.value is None:
            store.put(address_of(key, slot), b"%d %s" % (at, body))
        else:
            store.put(address_of(key, slot), b" " + body)

    @staticmethod
    def _replace_earlier_versions(store: Store, key: bytes, slot: bytes, body: bytes) -> None:
        """Store a version that the watermark has passed, and free the earlier ones."""
        slots = store.slots_of(key)
        for earlier in slots[bisect_left(slots, _SIDES[RIGHT]) : bisect_left(slots, slot)]:
            store.put(address_of(key, earlier), None)
        # A tombstone has a second timer, which only removes it.
        timer = b"%d" % (_time_of(slot) + TOMBSTONE_MS) if _decode(body).value is None else b""
        store.put(address_of(key, slot), b"%s %s" % (timer, body))

    def fire_run(self, step: Step, part: PartitionState) -> bool:
        """Free what a version of the table has replaced, unless a left record comes first."""
        at, address = part.store.first_timer(part.watermark) or (0, b"")
        key, slot = split_address(address)
        if not slot.startswith(_SIDES[RIGHT]):
            return super().fire_run(step, part)
        if at == _time_of(slot):
            self._replace_earlier_versions(
                part.store, key, slot, value_of(part.store.entries[address]) or b""
            )
        else:
            part.store.put(address, None)
        step.add(Item(part.timer_record(at, key, slot), kind="timer"), 0)
        return True

    def reads_table_first(self, part: PartitionState) -> bool:
        """Prefer the table while it is still being loaded, or has no watermark yet."""
        table = part.inputs[RIGHT]
        is_behind = table.clock.load_until or (table.is_regrouped and table.clock.limit == NEVER)
        return bool(table.waiting and is_behind)

    def next_input(self, step: Step, part: PartitionState) -> Input:
        """Return the table if it comes first, and otherwise the input with the oldest record."""
        return part.inputs[RIGHT] if self.reads_table_first(part) else super().next_input(step, part)

    def was_missed(self, part: PartitionState, source: Input, at: int) -> bool:
        """Return whether this is an update of the table, and left records may have been joined without it."""
        return source is part.table and part.inputs[LEFT].clock.newest >= at

    def delete_row(self, part: PartitionState, key: bytes, at: int, offset: int) -> bool:
        """Add a tombstone to the table and return True, unless the key has no row or it is already
        deleted.
        """
        newest = part.store.slots_of(key)[-1]
        if not newest.startswith(_SIDES[RIGHT]) or _record_in(part, key, newest).value is None:
            return False
        self._add_version(part, Record(*part.inputs[RIGHT].place, offset, at, key, None))
        return True
