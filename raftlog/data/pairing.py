"""Pairs the rows that a function has returned with the records that it was given."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import pyarrow.compute as pc

from raftlog.data.cells import cells_of
from raftlog.data.naming import Naming
from raftlog.errors import ConfigError, InvalidRecord
from raftlog.record.arrow import pa
from raftlog.record.columns import SCHEMA
from raftlog.record.encoding import is_data_frame
from raftlog.record.unclear_rows import Unclear

if TYPE_CHECKING:
    from raftlog.record.types import Record

_KEY_TYPE: Final = SCHEMA.field("key").type
_IDENTIFYING_COLUMNS: Final = ("key", "topic", "partition", "offset", "timestamp")


class Part(NamedTuple):
    """A batch that the function has returned or yielded."""

    columns: dict[str, Any]
    size: int
    frame_index: list[Any] | None
    """The index, if the batch is a DataFrame."""

    @classmethod
    def of(cls, returned: Any) -> Part:
        """Take a batch of any format apart.

        Raises:
            ConfigError: This is not a batch. The message describes it.
            InvalidRecord: The columns have different lengths.
        """
        pairs, labels = _columns_and_index(returned)

        columns = {str(name): column for name, column in pairs}
        if len(columns) < len(pairs):
            raise ConfigError(f"two columns with the same name, among {[name for name, _ in pairs]}")
        for name, column in pairs:
            if isinstance(column, str | bytes | Mapping) or not hasattr(column, "__len__"):
                raise ConfigError(
                    f"a value of type {type(column).__name__} as the column {name!r}, which must be a list"
                )

        sizes = {name: len(column) for name, column in columns.items()}
        if len({*sizes.values()}) > 1:
            raise InvalidRecord(f"the function must return columns of equal length, got {sizes}")
        return cls(columns, max(sizes.values(), default=len(labels or ())), labels)

    def cast(self, name: str, kind: pa.DataType) -> pa.Array | None:
        """Return a column with the type that it had in the input, or None if it is missing or has changed."""
        with suppress(KeyError, TypeError, ValueError, OverflowError, pa.ArrowException):
            column = self.columns[name]
            if not isinstance(column, pa.Array | pa.ChunkedArray):
                column = pa.array(column, from_pandas=True)
            if isinstance(column, pa.ChunkedArray):
                column = column.combine_chunks()
            return column.cast(kind)
        return None


def _columns_and_index(returned: Any) -> tuple[list[tuple[Any, Any]], list[Any] | None]:
    """Return a batch's (name, column) pairs, and its index if it is a pandas DataFrame."""
    if isinstance(returned, pa.Table | pa.RecordBatch):
        return list(zip(returned.column_names, returned.columns, strict=True)), None
    if isinstance(returned, Mapping):
        return list(returned.items()), None
    if is_data_frame(returned) and hasattr(returned, "index"):  # A DataFrame of Polars has no index.
        return list(returned.items()), list(returned.index)
    raise ConfigError(
        f"a value of type {type(returned).__name__}, but with batch_format it must return columns: a "
        "dict of arrays or lists, a pandas.DataFrame or a pyarrow.Table"
    )


def owners_of(
    parts: Sequence[Part], records: Sequence[Record], given: pa.Table, naming: Naming
) -> list[int] | Unclear:
    """Return the position of each row's record in ``records``, from which the table ``given`` was decoded."""
    count = sum(part.size for part in parts)
    if len(records) == 1 or not count:
        return [0] * count
    if (owners := _by_reserved_columns(parts, records)) is not None:
        return owners

    doubt = _evidence_against_positions(parts, given, naming) if count == len(records) else Unclear.UNPAIRED
    if doubt is None:
        return list(range(count))
    if naming.is_plain and (owners := _by_default_columns(parts, given)) is not None:
        return owners
    return doubt


def _by_reserved_columns(parts: Sequence[Part], records: Sequence[Record]) -> list[int] | None:
    has_topic = all("_topic" in part.columns for part in parts)
    names = ("topic", "partition", "offset") if has_topic else ("partition", "offset")
    positions = {tuple(getattr(record, name) for name in names): at for at, record in enumerate(records)}
    if len(positions) == len(records):  # Records of different topics may have the same partition and offset.
        with suppress(KeyError, TypeError):  # A column is missing, or no longer identifies the records.
            places = (
                zip(*(cells_of(part.columns[f"_{name}"]) for name in names), strict=True) for part in parts
            )
            return [positions[place] for part_places in places for place in part_places]
    return None


def _by_default_columns(parts: Sequence[Part], given: pa.Table) -> list[int] | None:
    """Pair the rows of a filter by the record's columns that a function gets without ``record_columns``.

    All of them must match, because the function may use one of these names for a result.
    """
    given_columns = [cells_of(given[name]) for name in _IDENTIFYING_COLUMNS]
    positions = {identity: at for at, identity in enumerate(zip(*given_columns, strict=True))}

    owners = []
    for part in parts:
        kept_columns = [part.cast(name, given[name].type) for name in _IDENTIFYING_COLUMNS]
        if any(column is None for column in kept_columns):
            return None
        for identity in zip(*map(cells_of, kept_columns), strict=True):
            if identity not in positions:
                return None
            owners.append(positions[identity])

    # A chunker may number its chunks in a column named offset, and those numbers may match by chance.
    has_record_with_two_rows = len(set(owners)) < len(owners)
    return None if has_record_with_two_rows else owners


def _evidence_against_positions(
    parts: Sequence[Part], input_rows: pa.Table, naming: Naming
) -> Unclear | None:
    """Return a reason to doubt that returned row i belongs to input row i, or None if there is none.

    ``parts`` are the batches that the user's function has returned, with as many rows in total as its input
    ``input_rows``. The function may still have reordered the rows, or repeated some and dropped others. The
    evidence is a DataFrame's index, and the columns that the function has kept.

    Reordering, or repetition in the record's own key or offset, decides at once. Other repetition may be
    chance, so it counts only if no unchanged column confirms the pairing.
    """
    index_evidence = _evidence_in_index(parts, len(input_rows))
    if index_evidence is Unclear.REORDERED:
        return index_evidence
    has_repeated_records = index_evidence is Unclear.UNPAIRED

    # Two kinds of repetition are told apart. In a column that describes the record, such as its partition,
    # repeats mean that rows were duplicated (``has_repeated_records``). In a field of the value, they may
    # also be the function's real result, as with ``np.clip`` (``has_repeated_values``).
    has_repeated_values = False
    is_confirmed = False
    for name, before, after in _comparable_columns(parts, input_rows):
        with suppress(pa.ArrowException):  # A few types cannot be sorted or counted.
            is_unique = len(before.unique()) == len(before)
            if after.equals(before):
                # An unchanged column proves the pairing only if no two of its values are equal.
                is_confirmed |= is_unique
            elif after.sort().equals(before.sort()):
                return Unclear.REORDERED
            elif is_unique or name.removeprefix("_") in ("key", "partition", "offset"):
                # The column has changed. If it has only input values, some rows may have been repeated and
                # others dropped. Columns that had duplicates to begin with are not tested, except for the
                # three named above.
                is_repeated = pc.all(pc.is_in(after, before.combine_chunks())).as_py()
                if is_repeated and _identifies_record(name, before.type):
                    return Unclear.UNPAIRED
                if name in naming.record:
                    has_repeated_records |= is_repeated
                else:
                    has_repeated_values |= is_repeated

    if is_confirmed:
        return None
    if has_repeated_records:
        return Unclear.UNPAIRED
    return Unclear.REPEATED_VALUES if has_repeated_values else None


def _identifies_record(name: str, kind: pa.DataType) -> bool:
    """Return whether a column is the record's own key or offset. Other columns may match by chance."""
    return name in ("_key", "_offset") or (name, kind) == ("key", _KEY_TYPE)


def _evidence_in_index(parts: Sequence[Part], row_count: int) -> Unclear | None:
    """Return whether a DataFrame's index shows reordered or repeated rows, or None if it shows neither."""
    labels = parts[0].frame_index if len(parts) == 1 else None
    if labels is None:
        return None

    positions = list(range(row_count))
    if labels != positions and {*labels} == {*positions}:
        return Unclear.REORDERED
    # explode() repeats labels. An index of only zeros instead comes from concatenating single rows.
    if {*labels} != {0} and {*labels} < {*positions} and labels == sorted(labels):
        return Unclear.UNPAIRED
    return None


def _comparable_columns(
    parts: Sequence[Part], given: pa.Table
) -> Iterator[tuple[str, pa.ChunkedArray, pa.ChunkedArray]]:
    """Yield the name, the input and the result of each flat column that the function has kept."""
    for name, before in zip(given.column_names, given.columns, strict=True):
        if pa.types.is_nested(before.type):  # Such a column cannot be sorted or counted.
            continue
        chunks = [part.cast(name, before.type) for part in parts]
        if not any(chunk is None for chunk in chunks):
            yield name, before, pa.chunked_array(chunks)
