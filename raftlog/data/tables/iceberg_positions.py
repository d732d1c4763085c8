"""Stores a pipeline's offsets (positions) in an Iceberg table, and finds them again.

Each commit stores the offsets in two places. The *snapshot* holds them, so that rolling the table back also
rolls the offsets back. A snapshot's summary is copied into the metadata of every later commit, so long offset
lists go into the header of its manifest list instead, which is written once and deleted with the snapshot. In
addition, a *table property* holds the offsets of the pipeline's newest snapshot, because that snapshot may
expire.

The pipeline's newest snapshot in the history of the branch determines the table's offsets. If snapshot expiry
has truncated that history, the search continues in the table's earlier metadata files. If those files are
gone too, raftlog cannot tell whether the snapshot that the property names was rolled back.

When raftlog itself expires snapshots, this problem cannot arise. For every pipeline of the branch, raftlog
stores a *base*: a table property with the pipeline's offsets as of the oldest remaining snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import msgspec
from pyiceberg.avro.decoder import StreamingBinaryDecoder
from pyiceberg.avro.encoder import BinaryEncoder
from pyiceberg.avro.file import MAGIC, AvroFile
from pyiceberg.serializers import FromInputFile

from raftlog.data.tables.positions import Positions
from raftlog.errors import ConfigError
from raftlog.util.ensure import ensure

if TYPE_CHECKING:
    from pyiceberg.io import FileIO
    from pyiceberg.table import Table, Transaction
    from pyiceberg.table.metadata import TableMetadata
    from pyiceberg.table.snapshots import Snapshot

logger = logging.getLogger("raftlog.data")

MAIN: Final = "main"
PROPERTY: Final = "raftlog.offsets."
"""The prefix of the properties that hold a pipeline's offsets. The group's name follows it."""
NOT_ROLLED_BACK_PREFIX: Final = "raftlog.not-rolled-back."
"""The prefix of the table property by which a user asserts that a snapshot was not rolled back.

The group's name follows the prefix, and the value is the snapshot's id.
"""
_BRANCH_PREFIX: Final = "raftlog.branch."
_BASE_PREFIX: Final = "raftlog.base."
SUMMARY_CHARACTERS_MAX: Final = 160
IN_MANIFEST_LIST: Final = "manifest-list"
"""The value that a snapshot summary holds in place of offsets that are too long for it. The offsets are then
stored in the snapshot's manifest list.
"""
_NEW_GROUP_HINT: Final = (
    "continue with another group and with start={(topic, partition): offset} set after the last records "
    "in the table, or recreate the table and keep the group"
)


class _OffsetsProperty(msgspec.Struct):
    """The content of the table property that records a pipeline's newest snapshot and its offsets."""

    snapshot: int
    positions: msgspec.Raw
    rows: int = 0
    """The table's row count in the pipeline's newest snapshot. A lower count later suggests that the table
    was rolled back.
    """

    def decoded(self) -> Positions:
        """Decode the offsets, which are stored as a JSON object or, if they are long, as a packed string."""
        text = bytes(self.positions)
        return Positions.unpack(msgspec.json.decode(text)) if text[:1] == b'"' else Positions.decode(text)


@dataclass(frozen=True, slots=True)
class OffsetStore:
    """Stores and retrieves the offsets of one pipeline in one branch of a table.

    Args:
        pipeline: The name of the pipeline's consumer group.
        branch: The table's branch.
        name: The table's name, for messages.
    """

    pipeline: str
    branch: str
    name: str

    @property
    def _key(self) -> str:
        return PROPERTY + self.pipeline

    @property
    def _property(self) -> str:
        return self._key if self.branch == MAIN else f"{_BRANCH_PREFIX}{self.branch}:{self.pipeline}"

    def _base_name(self, branch: str) -> str:
        return f"{_BASE_PREFIX}{branch}:{self.pipeline}"

    def summary(self, positions: Positions) -> dict[str, str]:
        """Return the summary properties that record ``positions`` in a new snapshot."""
        text = positions.encode()
        return {self._key: text if len(text) <= SUMMARY_CHARACTERS_MAX else IN_MANIFEST_LIST}

    def store_in_properties(
        self, txn: Transaction, io: FileIO, snapshot_id: int, positions: Positions
    ) -> None:
        """Store the pipeline's offsets in a table property. If they are too long for the snapshot's summary,
        also store them in the snapshot's manifest list.

        Call this before committing a snapshot that was created with :meth:`summary`.
        """
        snapshot = txn.table_metadata.snapshot_by_id(snapshot_id)
        text = positions.encode().encode()
        assert snapshot is not None
        if _summary_value(snapshot, self._key) == IN_MANIFEST_LIST:
            packed = positions.pack()
            _add_to_header(io, snapshot.manifest_list, self._key, packed.encode())
            text = msgspec.json.encode(packed)

        kept = _OffsetsProperty(snapshot_id, msgspec.Raw(text), _rows_of(snapshot))
        txn.set_properties({self._property: msgspec.json.encode(kept).decode()})

    def base_property(self, table: Table, ancestors: Iterable[Snapshot], oldest: Snapshot) -> dict[str, str]:
        """Return a table property that stores the pipeline's offsets as of the snapshot ``oldest``.

        The property preserves the offsets when the snapshots before ``oldest`` expire. ``ancestors`` is
        ``oldest`` followed by those snapshots. If the offsets cannot be determined from them, the result is
        empty.
        """
        if (positions := self._first_positions(table, ancestors)) is None:
            return {}
        base = _OffsetsProperty(oldest.snapshot_id, msgspec.Raw(msgspec.json.encode(positions.pack())))
        return {self._base_name(self.branch): msgspec.json.encode(base).decode()}

    def newest(self, metadata: TableMetadata) -> int | None:
        """Return the id of the pipeline's last snapshot, even if that snapshot has expired."""
        kept = self._read_property(metadata)
        return None if kept is None else kept.snapshot

    def positions(self, table: Table) -> Positions:
        """Return the offsets up to which the table contains the pipeline's input.

        Raises:
            ConfigError: The table was, or may have been, rolled back, and the matching offsets cannot be
                determined.
        """
        # The offsets come from the pipeline's newest snapshot in the branch's history. A table property has a
        # copy of the last committed ones, but a rollback does not reset it, so it is only the fallback.
        last_commit = self._read_property(table.metadata)
        head = head_of(table.metadata, self.branch)
        history = _History(table, includes_expired=last_commit is not None)
        if (found := self._first_positions(table, history.walk_from(head))) is not None:
            return found

        if last_commit is None:
            return Positions()
        # The pipeline has committed, but the history has none of its snapshots. If that history is complete,
        # they were rolled back. Otherwise they may only have expired.
        if history.reached_root or head is None:
            raise ConfigError(
                f"{self.name} was rolled back to before the first rows of group {self.pipeline!r}, so the "
                "offsets at which to resume are unknown",
                hint=_NEW_GROUP_HINT,
            )
        self._check_for_rollback(table.metadata, last_commit, head)
        return last_commit.decoded()

    def _first_positions(self, table: Table, history: Iterable[Snapshot]) -> Positions | None:
        """Return the pipeline's offsets as of the first (newest) snapshot in ``history``, or None if they are
        unknown.
        """
        # The snapshot that stored the offsets may have expired. For that case, raftlog saves the offsets in a
        # table property, one for each Iceberg branch. Read the properties of all branches, because the branch
        # being written may have been forked from another one.
        names = [self._base_name(branch) for branch in table.metadata.refs] + [self._property]
        properties = [self._read_property(table.metadata, name) for name in names]
        known = {stored.snapshot: stored for stored in properties if stored is not None}
        for snapshot in history:
            if snapshot.snapshot_id in known:
                return known[snapshot.snapshot_id].decoded()
            if _summary_value(snapshot, self._key):
                return self._positions_of_snapshot(table, snapshot)
        return None

    def _read_property(self, metadata: TableMetadata, name: str | None = None) -> _OffsetsProperty | None:
        text = metadata.properties.get(name or self._property)
        return None if text is None else msgspec.json.decode(text, type=_OffsetsProperty)

    def _positions_of_snapshot(self, table: Table, snapshot: Snapshot) -> Positions:
        """Return the offsets of an earlier snapshot to which the table was rolled back."""
        text = _summary_value(snapshot, self._key)
        if text != IN_MANIFEST_LIST:
            return Positions.decode(text)
        if packed := _from_header(table.io, snapshot.manifest_list, self._key):
            return Positions.unpack(packed)
        for metadata in _metadata_files(table):
            if (kept := self._read_property(metadata)) is not None and kept.snapshot == snapshot.snapshot_id:
                return kept.decoded()
        raise ConfigError(
            f"cannot determine where group {self.pipeline!r} should resume: {self.name} was rolled back "
            f"to snapshot {snapshot.snapshot_id}, whose manifest list is gone. That file held the group's "
            "offsets",
            hint=_NEW_GROUP_HINT,
        )

    def _check_for_rollback(
        self, metadata: TableMetadata, last_commit: _OffsetsProperty, head: Snapshot
    ) -> None:
        """Check whether the table may have been rolled back, when its snapshot history is too short to tell.

        This applies if the history no longer reaches back to the pipeline's last snapshot. Raise ConfigError
        if the table now has fewer rows than it had in that snapshot, and otherwise only log a warning. The
        user can override the check with a table property.
        """
        override = NOT_ROLLED_BACK_PREFIX + self.pipeline
        if metadata.properties.get(override) == str(last_commit.snapshot):
            return

        unknown = f"the history of {self.name} no longer reaches back to the last rows of {self.pipeline!r}"
        last_snapshot = metadata.snapshot_by_id(last_commit.snapshot)
        rows = last_commit.rows if last_snapshot is None else _rows_of(last_snapshot)
        if _rows_of(head) < rows:
            raise ConfigError(
                f"cannot determine where to resume: {unknown}, and it has {_rows_of(head)} rows instead "
                f"of {rows}: perhaps it was rolled back",
                hint=f"if rows were only deleted, set the table's property {override!r} to "
                f"'{last_commit.snapshot}'. If it was rolled back, {_NEW_GROUP_HINT}",
            )
        logger.warning(
            "%s. Resuming after those rows, which is correct unless they were rolled back", unknown
        )


def offset_stores_of(metadata: TableMetadata, branch: str, name: str) -> list[OffsetStore]:
    """Return an offset store for each pipeline that may have stored offsets in this Iceberg branch.

    That includes the pipelines of other branches, whose snapshots a branch inherits when it is created or
    fast-forwarded.
    """
    pipelines = {key.removeprefix(PROPERTY) for key in metadata.properties if key.startswith(PROPERTY)}
    for ref in {branch, *metadata.refs}:
        prefix = f"{_BRANCH_PREFIX}{ref}:"
        pipelines.update(key.removeprefix(prefix) for key in metadata.properties if key.startswith(prefix))
    return [OffsetStore(pipeline, branch, f"table {name}") for pipeline in sorted(pipelines)]


def head_of(metadata: TableMetadata, branch: str) -> Snapshot | None:
    """Return the newest snapshot of a branch, or of the main branch if the branch does not exist yet."""
    return metadata.snapshot_by_name(branch) or metadata.current_snapshot()


class _History:
    """Walks the ancestors of a snapshot.

    Args:
        table: The table that contains the snapshot.
        includes_expired: Whether to include expired ancestors, which only earlier metadata files list.
    """

    def __init__(self, table: Table, includes_expired: bool) -> None:
        self._snapshots_by_id = {snapshot.snapshot_id: snapshot for snapshot in table.metadata.snapshots}
        self._earlier_metadata = _metadata_files(table) if includes_expired else iter(())
        self.reached_root = False
        """True if ``walk_from`` reached the table's first snapshot. False if it has not, for example because
        older snapshots have expired.
        """

    def walk_from(self, snapshot: Snapshot | None) -> Iterator[Snapshot]:
        """Yield the snapshot and then its ancestors, newest first."""
        while snapshot is not None:
            yield snapshot
            snapshot = self._parent_of(snapshot.snapshot_id)

    def _parent_of(self, child: int) -> Snapshot | None:
        # pyiceberg clears a snapshot's parent id when the parent expires, so a snapshot without a parent may
        # once have had one.
        while (parent := self._snapshots_by_id[child].parent_snapshot_id) not in self._snapshots_by_id:
            metadata = next(self._earlier_metadata, None)
            if metadata is None:
                return None
            if metadata.snapshot_by_id(child) is None and parent is None:
                self.reached_root = True
                return None
            self._snapshots_by_id |= {snapshot.snapshot_id: snapshot for snapshot in metadata.snapshots}
        assert parent is not None
        return self._snapshots_by_id[parent]


def _metadata_files(table: Table) -> Iterator[TableMetadata]:
    """Yield the table's metadata files, newest first, until one is missing.

    The current file is read too, because the catalog may have returned only part of it.
    """
    earlier = [entry.metadata_file for entry in reversed(table.metadata.metadata_log)]
    for location in filter(None, [table.metadata_location, *earlier]):
        try:
            yield FromInputFile.table_metadata(table.io.new_input(location))
        except FileNotFoundError, PermissionError:
            return


def _summary_value(snapshot: Snapshot, key: str) -> str:
    return "" if snapshot.summary is None else snapshot.summary.get(key) or ""


def _rows_of(snapshot: Snapshot) -> int:
    deleted = sum(
        int(_summary_value(snapshot, f"total-{kind}-deletes") or 0) for kind in ("position", "equality")
    )
    return max(int(_summary_value(snapshot, "total-records") or 0) - deleted, 0)


def _add_to_header(io: FileIO, location: str, key: str, value: bytes) -> None:
    """Add an entry to the header metadata of an Avro file.

    The metadata is a map that follows the four magic bytes and begins with its number of entries.
    """
    with io.new_input(location).open() as file:
        decoder = StreamingBinaryDecoder(file)
        magic = decoder.read(len(MAGIC))
        count = decoder.read_int()
        rest = file.read(len(io.new_input(location)))
    ensure(magic == MAGIC and count > 0, "pyiceberg writes the map as a block without its size", location)
    with io.new_output(location).create(overwrite=True) as output:
        encoder = BinaryEncoder(output)
        encoder.write(magic)
        encoder.write_int(count + 1)
        encoder.write_utf8(key)
        encoder.write_bytes(value)
        encoder.write(rest)


def _from_header(io: FileIO, location: str, key: str) -> str | None:
    try:
        with AvroFile(io.new_input(location)) as file:  # type: ignore[var-annotated]
            return file.header.meta.get(key)
    except FileNotFoundError:
        return None
