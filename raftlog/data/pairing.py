"""Pairs the rows that a function has returned with the records that it was given.

Rows that keep the columns ``_partition`` and ``_offset``, and ``_topic`` if there are several sources, belong
to the record at that place. Otherwise row i belongs to record i, and a result that disproves this is
an error.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import pyarrow.compute as pc

from raftlog.data.cells import cells_of
from raftlog.data.naming import Naming
from raftlog.errors import ConfigError
from raftlog.record.arrow import pa
from raftlog.record.encoding import is_data_frame


class Part(NamedTuple):
    """A batch that the function has returned or yielded."""

    columns: dict[str, Any]
    size: int
    frame_index: Any
    """The index if the batch is a DataFrame, and otherwise None."""

    @classmethod
    def of(cls, returned: Any) -> Part:
        """Take a batch of any format apart.

        Raises:
            ConfigError: This is not a valid batch. The message describes it.
        """
        pairs, index = _columns_and_index(returned)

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
            raise ConfigError(
                f"columns of different lengths, {sizes}, but each needs one value for every row"
            )
        return cls(columns, max(sizes.values(), default=0 if index is None else len(index)), index)

    def cast(self, name: str, kind: pa.DataType) -> pa.Array | None:
        """Return a column with the type that it had in the input, or None if it is missing or has changed."""
        with suppress(KeyError, TypeError, ValueError, OverflowError, pa.ArrowException):
            column = self._column_or_index_level(name)
            if not isinstance(column, pa.Array | pa.ChunkedArray):
                column = pa.array(column, from_pandas=True)
            if isinstance(column, pa.ChunkedArray):
                column = column.combine_chunks()
            return column.cast(kind)
        return None

    def _column_or_index_level(self, name: str) -> Any:
        # groupby() and set_index() move a column into the index, where it still shows the order of the rows.
        if name not in self.columns and self.frame_index is not None and name in self.frame_index.names:
            return self.frame_index.get_level_values(name)
        return self.columns[name]


def _columns_and_index(returned: Any) -> tuple[list[tuple[Any, Any]], Any]:
    """Return a batch's (name, column) pairs, and its index if it is a pandas DataFrame."""
    if isinstance(returned, pa.Table | pa.RecordBatch):
        return list(zip(returned.column_names, returned.columns, strict=True)), None
    if isinstance(returned, Mapping):
        return list(returned.items()), None
    if is_data_frame(returned) and hasattr(returned, "index"):  # A DataFrame of Polars has no index.
        return list(returned.items()), returned.index
    raise ConfigError(
        f"a value of type {type(returned).__name__}, but with batch_format it must return columns: a "
        "dict of arrays or lists, a pandas.DataFrame or a pyarrow.Table"
    )


def owners_of(parts: Sequence[Part], given: pa.Table, naming: Naming, place: Sequence[str]) -> list[int]:
    """Return for each row of ``parts`` the number of the row in ``given`` that it belongs to.

    Args:
        parts: The batches that the function has returned or yielded, including empty ones.
        given: The function's input, whose columns ``naming`` describes.
        place: The names of the columns that identify a record.

    Raises:
        ConfigError: The rows cannot be paired. The message describes them, and how to correct the function.
    """
    filled = [part for part in parts if part.size]
    # An empty result without any column, as from a generator that yields nothing, drops all records.
    if all(name in part.columns for part in filled or parts if part.size or part.columns for name in place):
        owners = _owners_by_place(filled, given, place)
    else:
        count = sum(part.size for part in filled)
        if count != len(given):
            raise _unpaired_error(f"{count} rows for {len(given)} records", place)
        if (proof := _proof_of_another_order(filled, given, naming)) is not None:
            raise _unpaired_error(
                f"rows that do not follow the order of the records, as {proof} shows", place
            )
        owners = list(range(count))

    _check_record_columns(filled, owners, given, naming, place)
    return owners


def _unpaired_error(result: str, place: Sequence[str]) -> ConfigError:
    copies = ", ".join(f'"{name}": batch["{name}"][rows]' for name in place)
    return ConfigError(
        f"{result}. To filter, split or sort, keep the columns {' and '.join(place)} unchanged in each row, "
        f'as in {{{copies}, "result": results}}, where rows has the input position of each result. They are '
        "not written. In a DataFrame they must be columns, so call reset_index() if they are in its index"
    )


def _owners_by_place(parts: Sequence[Part], given: pa.Table, place: Sequence[str]) -> list[int]:
    given_places = zip(*(cells_of(given[name]) for name in place), strict=True)
    positions = {given_place: at for at, given_place in enumerate(given_places)}
    try:
        return [
            positions[row_place]
            for part in parts
            for row_place in zip(*(cells_of(part.columns[name]) for name in place), strict=True)
        ]
    except KeyError, TypeError:
        problem = f"a row whose {' and '.join(place)} belong to no record of its batch"
        raise _unpaired_error(problem, place) from None


def _check_record_columns(
    parts: Sequence[Part], owners: list[int], given: pa.Table, naming: Naming, place: Sequence[str]
) -> None:
    """Raise ConfigError if a column such as ``_key`` does not describe the record that its row is paired
    with. Such a column is not written, so a result in it would be lost.
    """
    start = 0
    for part in parts:
        part_owners = owners[start : start + part.size]
        start += part.size
        is_paired_by_place = all(name in part.columns for name in place)
        # A function may change ``_tombstone``, to delete a key.
        for name in [name for name in part.columns if naming.record.get(name, "tombstone") != "tombstone"]:
            if is_paired_by_place and name in place:  # The pairing has found each of these values.
                continue
            expected = given[name].take(part_owners).combine_chunks()
            if (column := part.cast(name, expected.type)) is not None and column.equals(expected):
                continue
            problem = (
                f"other values in the column {name!r}, which describes the input record and is not written: "
                "give a result another name"
            )
            raise ConfigError(problem) if is_paired_by_place else _unpaired_error(problem, place)


def _proof_of_another_order(parts: Sequence[Part], given: pa.Table, naming: Naming) -> str | None:
    """Return what proves that returned row i does not belong to input row i, or None if nothing does.

    There are as many rows in ``parts`` as in ``given``.
    """
    proof = "the DataFrame's index" if _has_moved_labels(parts, len(given)) else None
    for name, before, after in _kept_columns(parts, given):
        with suppress(pa.ArrowException):  # A few types cannot be sorted or counted.
            if after.equals(before):
                # An unchanged column in which all values differ settles the matter, whatever else has moved.
                if len(before.unique()) == len(before):
                    return None
            elif after.sort().equals(before.sort()) and (
                name in naming.record or not _negates(after, before)
            ):
                proof = proof or f"the column {name!r}"
    return proof


def _negates(after: pa.ChunkedArray, before: pa.ChunkedArray) -> bool:
    """Return whether a column may be ``not x``, ``-x`` or ``1 - x``, which only look like a new order."""
    kind = before.type
    if not (pa.types.is_boolean(kind) or pa.types.is_integer(kind) or pa.types.is_floating(kind)):
        return False
    sums = pc.add(after.cast(pa.float64(), safe=False), before.cast(pa.float64(), safe=False))
    return sums.drop_null().unique().to_pylist() in ([0], [1])


def _has_moved_labels(parts: Sequence[Part], row_count: int) -> bool:
    """Return whether a DataFrame's index shows that the rows of the input were reordered or repeated."""
    index = parts[0].frame_index if len(parts) == 1 else None
    # An index with a name was made from a column, and does not hold the positions of the input rows.
    if index is None or any(name is not None for name in index.names):
        return False

    labels = list(index)
    positions = list(range(row_count))
    if {*labels} == {*positions}:
        return labels != positions
    # explode() repeats labels. An index of only zeros instead comes from concatenating single rows.
    return {*labels} != {0} and {*labels} < {*positions} and labels == sorted(labels)


def _kept_columns(
    parts: Sequence[Part], given: pa.Table
) -> Iterator[tuple[str, pa.ChunkedArray, pa.ChunkedArray]]:
    """Yield the name, the input and the result of each flat column that the function has kept."""
    for name, before in zip(given.column_names, given.columns, strict=True):
        if pa.types.is_nested(before.type):  # Such a column cannot be sorted or counted.
            continue
        chunks = [part.cast(name, before.type) for part in parts]
        if not any(chunk is None for chunk in chunks):
            yield name, before, pa.chunked_array(chunks)
