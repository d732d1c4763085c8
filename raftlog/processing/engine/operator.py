"""The interface between the engine and what it runs: the user's function, a window or a join."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from raftlog.client.work.work import Output, Work
from raftlog.errors import InvalidRecord, RecordTooLarge
from raftlog.model.stateful import NEVER, KeyState, State
from raftlog.processing.engine.columns import ColumnParser, Columns
from raftlog.processing.event_time.inputs import Input
from raftlog.processing.event_time.partition import PartitionState
from raftlog.processing.item import Item
from raftlog.processing.stored_state.layout import (
    SLOTS_FORMAT,
    BlockHeader,
    address_of,
    is_watermark,
    value_of,
)
from raftlog.record.fields import Field
from raftlog.record.types import Record

if TYPE_CHECKING:
    from raftlog.processing.engine.step import Step

LATE: Final = object()
"""What :meth:`Operator.on_record` returns for a record that comes too late."""


def entry_too_large(size: int, bytes_max: int) -> RecordTooLarge:
    """Build the error for an entry that does not fit in a record of the state topic."""
    return RecordTooLarge(
        f"the key and its state have {size} bytes, but the limit is {bytes_max}",
        hint="keep less for each key, or raise max_message_bytes of the state topic",
    )


def age(step: Step, source: Input) -> int:
    """Return the time by which an input's first record is ordered. Records without a time come first."""
    at = NEVER if is_watermark(source.waiting[0]) else step.time_of(source)
    return at if isinstance(at, int) else NEVER


class Effect(list[Output]):
    """The outputs of a call, together with the entries that it changes."""

    __slots__ = ("changes", "pending", "ran_user_code")
    ran_user_code: bool
    pending: Any
    """What to pass to :meth:`Operator.apply` if the call succeeds, or None."""
    changes: dict[bytes, bytes | None] | None
    """The new entry of each address, or None if the record was late."""
    value: bytes | None = None
    """Plain bytes that stand for the call's only output, as in ``Item.value``."""


class Scope(Effect):
    """The state of one key during one call.

    Reads return the state as it was before the call. Writes are collected in ``changes``, which the engine
    applies only if the call succeeds. A call without outputs returns it as its effect.
    """

    __slots__ = ("bytes_max", "deserialized", "key", "outputs_of", "part", "value", "watermark")
    changes: dict[bytes, bytes | None]

    def __init__(
        self,
        part: PartitionState,
        key: bytes,
        bytes_max: int,
        deserialized: Callable[[Record], Record],
        outputs_of: Callable[[Any, Record], Effect],
    ) -> None:
        self.part: Final = part
        self.key: Final = key
        self.watermark: Final = part.watermark
        """All timers before this time have fired. Flink's watermark is one millisecond lower."""
        self.deserialized: Final = deserialized
        """Applies ``value_deserializer`` to a record."""
        self.outputs_of: Final = outputs_of
        """Converts what user code has returned for a record. An operator may return the result as it is."""
        self.ran_user_code = True
        """Whether a success of this call shows the failure policy that the user's code works."""
        self.changes = {}
        self.value = self.pending = None
        self.bytes_max = bytes_max

    def get(self, slot: bytes) -> bytes | None:
        """Return the value of an entry, or None if it has none."""
        return value_of(self.part.store.entries.get(address_of(self.key, slot)))

    def put(self, slot: bytes, value: bytes | None, timer: int | None = None) -> None:
        """Replace an entry's value and its timer. An entry with neither is deleted.

        Raises:
            RecordTooLarge: the entry does not fit in a record of the state topic.
        """
        if timer is None:
            entry = b"" if value is None else b" " + value
        else:
            entry = b"%d" % timer if value is None else b"%d %s" % (timer, value)
        self.put_entry(address_of(self.key, slot), entry)

    def put_entry(self, address: bytes, entry: bytes) -> None:
        """Do the same as :meth:`put` for an address and an entry that are already encoded."""
        if len(entry) + len(address) > self.bytes_max:
            raise entry_too_large(len(entry) + len(address), self.bytes_max)
        self.changes[address] = entry or None

    def delete(self, slot: bytes) -> None:
        """Delete an entry and its timer."""
        self.changes[address_of(self.key, slot)] = None


class Operator(ABC):
    """Turns the records and timers of a key into outputs and changes of its entries.

    :meth:`on_record` and :meth:`on_timer` may run user code, and return what the function of ``log.process``
    may return. Any such call may be repeated or discarded, so it changes nothing but its :class:`Scope`. An
    operator with shared entries leaves the change to :meth:`apply`.

    :meth:`consume_run` and :meth:`fire_run` process a *run* of consecutive records or timers. They change the
    partition themselves, and add their items to the step. They must give the same results as one call for
    each record and timer, and stop before anything unusual, which then gets such a call.
    """

    newest_format = SLOTS_FORMAT
    """The format that the operator writes."""
    is_ordered = False
    """Whether the operator uses ``Store.slots_of``."""
    output_delay_ms = 0
    """How much older than the watermark, or than its timer, an output may be. The forwarded watermark is held
    back by this much, so that the output is not late in the next stage.
    """
    is_join = False
    """Whether the operator joins two topics."""
    advances_first = False
    """Whether a record advances the watermark, and fires timers, before its own call and not after it."""
    timers_have_outputs = True
    """Whether the forwarded watermark must wait for timers."""
    timer_kind = b"function"
    """The value of the ``dead.timer`` header when one of this operator's timers is dead-lettered."""
    has_window_serde: bool | None = None
    """For a window, whether it has a serde of the user's, which changes the encoding of its entries."""
    table_input: int | None = None
    """The index of the source that the operator keeps as a table, with one row per key, or None. Such an
    operator implements :meth:`delete_row` (see ``table_rebuild``).
    """
    window_identity: str | None = None
    """For a ``regroup`` that may aggregate its records, the identity of the window that reads them."""
    batches_results = False
    """Whether the outputs of records are early results, of which a commit writes only the latest."""

    @property
    @abstractmethod
    def identity(self) -> str:
        """Describes everything that gives the entries their meaning. State with another identity raises
        ``StateMismatch``, so the text must stay the same in later releases.
        """

    def identity_for(self, sources: Sequence[str]) -> str:
        """Return the identity to store. An operator for which the order of the sources matters adds them."""
        return self.identity

    @property
    def state(self) -> State:
        """The value for the setting ``state``, which marks the pipeline as keyed."""
        return State()

    def __call__(self, record: Record, state: KeyState) -> Any:
        """Raise TypeError, because an operator is passed as ``fn`` but is not called like a function."""
        raise TypeError(f"{self.identity} can only be passed to log.process, and cannot be called directly")

    @property
    def expectations(self) -> Mapping[str, str]:
        """Maps each event that should happen at least once, such as a join's match, to the warning to report
        if it never does.

        The operator counts the records that could have caused an event in ``part.event_opportunities``, and
        removes an event from ``part.unseen_events`` when it happens.
        """
        return {}

    @property
    def run_fields(self) -> Sequence[Field] | None:
        """The fields that :meth:`consume_run` reads from ``Step.columns``, or None if it reads no columns."""
        return None

    def tables_of(self, work: Work) -> Sequence[str]:
        """Return the sources that are the table of a join, in this stage or in a later one."""
        if work.feeds_table:
            return work.source
        return () if self.table_input is None else (work.source[self.table_input],)

    def parses_runs(self, work: Work) -> bool:
        """Return whether the records are parsed in bulk, given the arguments of ``log.process``."""
        return ColumnParser.of(self.run_fields, work) is not None

    def unusual_in(self, columns: Columns, bytes_max: int) -> Iterable[int]:
        """Return the positions of the records that :meth:`on_record` may reject, although they were
        parsed.
        """
        return ()

    def changes_since(self, identity: str) -> list[str]:
        """Return warnings about changes that affect the results, given the identity that the state has."""
        return []

    def upgrade(self, part: PartitionState, bytes_max: int) -> None:  # noqa: B027  see newest_format
        """Convert a partition's entries to ``newest_format``, before its first record or timer."""

    def slowness(self) -> str | None:
        """Return a warning if the operator is avoidably slow."""
        return None

    def check(self, work: Work) -> None:  # noqa: B027  most operators accept all settings
        """Raise ConfigError if the operator cannot run with these arguments of ``log.process``."""

    @abstractmethod
    def on_record(self, scope: Scope, record: Record) -> Any:
        """Process a record, or return :data:`LATE`. Its timestamp is its event time, and its value is raw."""

    @abstractmethod
    def on_timer(self, scope: Scope, slot: bytes, at: int) -> Any:
        """Process a timer. If the call does not write the entry, the engine clears the timer."""

    def apply(self, step: Step, part: PartitionState, item: Item[Record], pending: Any) -> Any:
        """Finish a call that has set ``scope.pending``, without running user code.

        Return None, or outputs to replace those of the call, or a ``Raised`` if the record must fail.
        """
        return None

    def add_block(self, step: Step, part: PartitionState, header: BlockHeader, data: bytes) -> bool:
        """Add a block from the previous stage, and return whether the operator can use it."""
        return False

    def next_input(self, step: Step, part: PartitionState) -> Input:
        """Return the input whose first record comes next. By default, that is the oldest record."""
        ready = (source for source in part.inputs if source.waiting)
        return min(ready, key=lambda source: age(step, source))

    def consume_run(self, step: Step, part: PartitionState) -> bool:
        """Process up to ``step.remaining_count`` of the next records, and return whether there was at least
        one.

        The step calls this only while no timer is due, and no record is a retried dead letter.
        """
        return False

    def fire_run(self, step: Step, part: PartitionState) -> bool:
        """Process up to ``step.remaining_count`` due timers, and return whether there was at least one.

        Only this method receives the timers of shared entries. Unless ``step.allows_shortcuts``, it must turn
        those into timers of single keys, and leave all others alone.
        """
        return False

    def open_windows(self, part: PartitionState) -> Iterable[tuple[int, int]]:
        """Return the start and the end of each window that has not closed."""
        return ()

    def note_behind(self, part: PartitionState, at: int, *, is_late: bool) -> None:
        """Count a record whose time ``at`` is behind the watermark, so that a report can name the lateness
        that it needed. The record has not advanced the watermark yet.

        Args:
            is_late: whether the record goes to the topic for late records.
        """
        if is_late:
            part.note_late(part.watermark - at, is_partly=False)

    def was_missed(self, part: PartitionState, source: Input, at: int) -> bool:
        """Return whether to report a record behind the watermark as late, although it was applied."""
        return False

    def delete_row(self, part: PartitionState, key: bytes, at: int, offset: int) -> bool:
        """Delete a key's row from the table at this time, and return whether such a row existed."""
        return False

    def on_failed_timer(self, scope: Scope, slot: bytes) -> None:
        """Remove what a timer has failed to process for good. This must not run user code."""
        scope.delete(slot)

    def on_retried_window(self, scope: Scope, value: bytes) -> Any:
        """Return the outputs for a dead-lettered window that the user has retried."""
        raise InvalidRecord(f"only a window can write a retried window, but the group runs {self.identity}")

    def dead_letter_value(self, slot: bytes, value: bytes) -> bytes:
        """Return the part of an entry's value that the dead letter of its timer should hold."""
        return value

    def adopts(self, value: bytes) -> bool:
        """Return whether a value that release 1.1 has stored, without an identity, can be this operator's."""
        return False

    def convert_key(self, part: PartitionState, key: bytes) -> bool:
        """Move a key's state from format 1 into slots, and return whether that was necessary.

        This must not run user code.
        """
        return False

    def repaired(self, entry: bytes) -> bytes:
        """Return what to load in place of a stored entry that has no timer."""
        return entry
