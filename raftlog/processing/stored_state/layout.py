"""The records of the state topic, and the watermark records of a sink. See "Keyed state" in FORMAT.md.

An *entry* is an optional timer and an optional value. A user's key has a *main entry*, and from format 2 on
any number of further entries, which are told apart by their *slots*. The *address* of an entry is the key of
its record in the state topic. Entries are kept in memory exactly as they are stored.
"""

from functools import reduce
from operator import or_
from typing import Annotated, Final, TypeVar

import msgspec

from raftlog.model.pipeline_layout import pipeline_of
from raftlog.model.state_records import PROGRESS_KEY as PROGRESS_KEY
from raftlog.model.stateful import FOREVER, NEVER
from raftlog.model.time_status import LateRecords
from raftlog.record.types import Record

_Value = TypeVar("_Value")

SLOTS_FORMAT: Final = 2
"""The lowest format version that workers write. Format 1, which release 1.1 wrote, has only main entries."""
GROWTH_FORMAT: Final = 4
"""The lowest format version of state that has been moved to more partitions."""
BLOCKS_FORMAT: Final = 5
"""The format version of named windows and of joins, which have shared entries."""

KEY_PREFIX: Final = b"k"
SLOT_PREFIX: Final = KEY_PREFIX + b"\xff\x00slot\xfe"
"""The start of the address of every entry other than a main entry."""
SHARED_PREFIX: Final = KEY_PREFIX + b"\xff\x00slot\xff"
"""The start of the address of a *shared entry*, which belongs to many keys. Among timers with the same time,
those of single keys therefore fire first, and then that of the cursor.
"""
CURSOR: Final = SHARED_PREFIX + b"a"
"""The entry that says up to where windows have closed, or a join's left records have become due."""
BLOCK_PREFIX: Final = SHARED_PREFIX + b"b"
CHUNK_PREFIX: Final = SHARED_PREFIX + b"c"
MAIN: Final = b""
"""The slot of a key's main entry."""
WATERMARK_HEADER: Final = "raftlog.watermark"
BLOCK_HEADER: Final = "raftlog.block"
MOVED_HEADER: Final = "raftlog.moved"
"""Marks the tombstone of an entry that has moved, and names its new partition. See ``processing.growth``."""
_INDEX_MAX: Final = 1 << 20
"""A bound on the partitions in a watermark record, so that a malformed one cannot cause a huge bit mask."""


class Summary(msgspec.Struct, frozen=True, array_like=True):
    """Says that an entry of :class:`Forwarded` has the lowest values of several partitions."""

    mask: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]+\Z", max_length=_INDEX_MAX // 4)]
    """The summarised partitions, as a hexadecimal bit mask whose lowest bit stands for partition 0."""
    highest: int
    """The highest watermark among these partitions. The infinite watermark of a drain does not count."""


class Forwarded(msgspec.Struct, omit_defaults=True):
    """The watermarks of some partitions of an upstream stage, as in the header of a watermark record."""

    partitions: Annotated[int, msgspec.Meta(ge=0, le=_INDEX_MAX)]
    watermarks: dict[Annotated[int, msgspec.Meta(ge=0, lt=_INDEX_MAX)], int | None]
    """The watermark of each partition, or None if it is idle and has never had a record."""
    idle: dict[int, int] = {}
    """For each idle partition, the earliest time of an output that it may write without a new record."""
    ended: list[int] = []
    """The partitions that a run with ``until="end"`` has finished."""
    source: str | None = None
    """The sources of the upstream stage, for messages. Records of release 1.1 lack this field."""
    group: str | None = None
    """The group of the upstream stage. Records from before release 1.3 lack this field."""
    former_group: str | None = None
    """The upstream group that sent watermarks before the current one did. It is set only in stored progress
    records.
    """
    checked: dict[int, int] = {}
    """For each idle partition of the upstream stage, when its inputs were last found empty."""
    idle_after_ms: int = 0
    """The longest ``idle`` setting among the upstream stages. A stalled watermark is not reported until this
    time has passed.
    """
    summaries: dict[int, Summary] = {}
    """The entries that stand for several partitions. Each is listed, here and above, under one of them."""
    topic_id: str | None = None
    """The id of the upstream stage's first source. Records from before release 1.6 lack this field."""

    def mask_of(self, index: int) -> int:
        """Return the partitions for which an entry stands, as a bit mask."""
        return 1 << index | (int(self.summaries[index].mask, 16) if index in self.summaries else 0)

    @property
    def mask(self) -> int:
        """The partitions that have an entry, as a bit mask."""
        return reduce(or_, map(self.mask_of, self.watermarks), 0)

    @property
    def first_missing(self) -> int | None:
        """The first partition that has no entry, or None if all have one."""
        mask = self.mask
        first = (~mask & (mask + 1)).bit_length() - 1  # This is the lowest bit that is not set.
        return first if first < max(self.partitions, 1) else None

    @property
    def marks(self) -> list[int | None]:
        """Watermarks that include the lowest and the highest one of all partitions."""
        tops = (summary.highest for summary in self.summaries.values() if summary.highest > NEVER)
        return [*self.watermarks.values(), *tops]

    @property
    def slowest(self) -> tuple[int, int]:
        """How far the partitions let the next stage advance, and the partition that sets this limit."""
        if (index := self.first_missing) is not None:
            return NEVER, index
        marks = self.watermarks.items()
        return min((self.idle.get(index, FOREVER if at is None else at), index) for index, at in marks)

    def updated(self, new: Forwarded) -> Forwarded:
        """Return these entries, with those of ``new`` in their place for the partitions that it covers.

        An entry is listed under the index of one upstream partition. If it has a *summary*, it stands for all
        the partitions in that summary's bit mask, and ``new`` may replace only some of them.
        """
        # A topic never loses partitions, so a lower count for the same topic comes from a worker with stale
        # metadata. With another topic, the stage may be narrower, and its former partitions never report.
        is_same_topic = new.topic_id in (None, self.topic_id)
        partitions = max(self.partitions, new.partitions) if is_same_topic else new.partitions
        replaced_mask = new.mask
        if not is_same_topic:
            replaced_mask |= -1 << partitions  # This sets the bits of all partitions that no longer exist.

        remaining_masks = self._masks_without(replaced_mask)
        # If a summary is listed under a partition that ``new`` covers, list it under one that remains.
        new_index = {
            index: index if mask >> index & 1 else mask.bit_length() - 1
            for index, mask in remaining_masks.items()
        }

        def rest_of(values: dict[int, _Value]) -> dict[int, _Value]:
            return {new_index[index]: value for index, value in values.items() if index in new_index}

        summaries = {
            index: Summary(f"{remaining_masks[index]:x}", summary.highest)
            for index, summary in self.summaries.items()
            if index in remaining_masks
        }
        return Forwarded(
            partitions=partitions,
            watermarks=rest_of(self.watermarks) | new.watermarks,
            idle=rest_of(self.idle) | new.idle,
            ended=[*(new_index[index] for index in self.ended if index in new_index), *new.ended],
            source=new.source,
            group=new.group,
            # If another group has taken over, remember the one that it has replaced. Should that one send
            # watermarks again, two stages are writing to the topic.
            former_group=new.former_group or (self.former_group if self.group == new.group else self.group),
            checked=rest_of(self.checked) | new.checked,
            idle_after_ms=new.idle_after_ms,
            summaries=rest_of(summaries) | new.summaries,
            topic_id=new.topic_id or self.topic_id,
        )

    def _masks_without(self, replaced_mask: int) -> dict[int, int]:
        """Return, for each entry that is not replaced entirely, the mask of the partitions that it
        retains.
        """
        return {index: mask for index in self.watermarks if (mask := self.mask_of(index) & ~replaced_mask)}


class BlockHeader(msgspec.Struct, frozen=True):
    """Describes a block of aggregated records in an internal topic. See ``windows/exchange.py``."""

    topic: str
    window: str
    pane: tuple[tuple[int, int], tuple[int, int]]
    count: Annotated[int, msgspec.Meta(ge=0)]


class InputProgress(msgspec.Struct):
    """How far the state has got in one source partition."""

    topic_id: str
    offset: int
    watermark: int = NEVER
    upstream: Forwarded | None = None
    newest: int = NEVER
    """The highest event time so far."""
    quiet_since_ms: int | None = None
    """When the input last had a record, by the workers' clocks. This is only stored with ``idle``."""
    idle_ms: int = 0
    """How far the clock has advanced the watermark since then."""
    load_until: int = 0
    """While a join's table is being loaded, the end offset that it had when loading began. Otherwise 0."""
    position: int | msgspec.UnsetType = msgspec.UNSET
    """The event time that a replay has reached (see ``event_time.clock.Replay``)."""


class Owner(msgspec.Struct, frozen=True):
    """The settings of the pipeline that wrote a partition's state.

    They are compared with the current pipeline's settings to decide whether it may use the state.
    :class:`Progress` documents the fields.
    """

    sources: tuple[str, ...]
    identity: str | None
    has_event_time: bool | None
    has_window_serde: bool | None


class Growth(msgspec.Struct, frozen=True):
    """The latest move of the state to more partitions."""

    former: int
    """The number of partitions before the move."""
    is_finished: bool


class Progress(msgspec.Struct):
    """The record that every transaction writes last to each partition that it affects.

    Records that earlier releases wrote may lack the fields that have defaults here.
    """

    version: int
    partitions: int
    watermark: int
    inputs: dict[str, InputProgress]
    identity: str | None = None
    """The identity of the operator that the state belongs to."""
    is_drained: bool = False
    """Whether a drain has fired all timers, and has forwarded the final watermark."""
    has_timers: bool = False
    has_event_time: bool | None = None
    """Whether the timers follow event time instead of the wall clock, or None if that is not known."""
    has_window_serde: bool | None = None
    """Whether the windows are stored with a serde of the user's, or None if there is no known window."""
    is_idle: bool = False
    """Whether all inputs of this partition are idle. Only stages that forward watermarks set this."""
    feeds_table: bool = False
    """Whether the outputs of this stage become the table of a join."""
    former: Owner | msgspec.UnsetType = msgspec.UNSET
    """The settings of the previous version of the pipeline, kept until the new version first succeeds in this
    partition. They let the previous version reuse the state after a failed deploy.
    """
    sink: str | None = None
    """The pipeline's output topic. A rewind uses it to list the outputs that were written after the restore
    point.
    """
    key_functions: dict[str, str] = {}
    """For each regrouped input whose keys come from a named function, the name of that function."""
    seen: list[str] = []
    """Which expected events, such as a join's first match, have happened in this partition. See
    ``expectations``.
    """
    late: LateRecords | msgspec.UnsetType = msgspec.UNSET
    """The partition's late records, if it has had any."""
    growth: Growth | msgspec.UnsetType = msgspec.UNSET
    partitioner: str | msgspec.UnsetType = msgspec.UNSET
    """For state behind a ``regroup``, the partitioner that has placed its keys."""
    has_backlog: bool | msgspec.UnsetType = msgspec.UNSET
    """Set while the partitions of other workers may have to wait for this one. See ``stateful_stage``."""
    promised: int | msgspec.UnsetType = msgspec.UNSET
    """An upper bound on the next stage's watermark, if one is known. See ``block_permit``."""
    first_partitions: int | msgspec.UnsetType = msgspec.UNSET
    """The number of partitions that the stage had when its internal topic was new."""

    @property
    def position(self) -> int:
        """The watermark, or the position of a replayed input if that is lower."""
        positions = (
            progress.position for progress in self.inputs.values() if progress.position is not msgspec.UNSET
        )
        return min([self.watermark, *positions])

    @property
    def owner(self) -> Owner:
        """The settings of the pipeline that wrote this progress record."""
        return Owner(tuple(sorted(self.inputs)), self.identity, self.has_event_time, self.has_window_serde)

    def returned_to(self, former: Owner) -> Progress:
        """Return this progress record with the settings of the pipeline's previous version."""
        return msgspec.structs.replace(
            self,
            inputs={name: progress for name, progress in self.inputs.items() if name in former.sources},
            identity=former.identity,
            has_event_time=former.has_event_time,
            has_window_serde=former.has_window_serde,
            former=msgspec.UNSET,
        )


def address_of(key: bytes, slot: bytes) -> bytes:
    """Return the address of an entry. A slot has at most 255 bytes."""
    return b"%s%s%s%c" % (SLOT_PREFIX, key, slot, len(slot)) if slot else KEY_PREFIX + key


def split_address(address: bytes) -> tuple[bytes, bytes]:
    """Return the key and the slot of an address."""
    if not address.startswith(SLOT_PREFIX):
        return address[1:], MAIN
    slot_at = -1 - address[-1]
    return address[len(SLOT_PREFIX) : slot_at], address[slot_at:-1]


def time_slot(at: int) -> bytes:
    """Encode a time or an offset, which must not be negative, so that slots sort by it."""
    return at.to_bytes(8)


def timer_of(entry: bytes | None) -> int | None:
    """Return the timer of an entry, if it has one."""
    digits = b"" if entry is None else entry[:24].partition(b" ")[0]
    return int(digits) if digits else None


def value_of(entry: bytes | None) -> bytes | None:
    """Return the encoded value of an entry, if it has one."""
    if entry is None:
        return None
    _, space, value = entry.partition(b" ")
    return value if space else None


def is_watermark(record: Record) -> bool:
    """Return whether a record holds the watermarks of an upstream stage."""
    return bool(record.headers) and record.headers[0][0] == WATERMARK_HEADER


def forwarded_in(record: Record) -> Forwarded:
    """Decode the watermarks that the previous stage has sent in a record, or raise msgspec.DecodeError."""
    return msgspec.json.decode(record.headers[0][1] or b"", type=Forwarded)


def block_header_in(record: Record) -> BlockHeader | None:
    """Return the header of a block, or None if this is another record.

    A block has no key, and names its own topic. Only a ``regroup`` by fields writes blocks, and it gives each
    record that it copies a key. A user's record therefore never counts as a block, whatever its headers are.
    """
    if record.key is not None or not record.headers or record.headers[0][0] != BLOCK_HEADER:
        return None
    try:
        header = msgspec.json.decode(record.headers[0][1] or b"", type=BlockHeader)
    except msgspec.DecodeError:
        return None
    return header if header.topic == record.topic and pipeline_of(record.topic) else None
