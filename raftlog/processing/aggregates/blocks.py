"""A *block* has the rows of many keys for each aggregate. It is both state and a record of an internal topic.

Any cut through a block gives blocks that add up to the same results. See "Keyed state" in FORMAT.md.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cache
from itertools import chain, pairwise
from operator import itemgetter
from typing import Any, Final

import msgspec
from msgspec.msgpack import Ext

from raftlog.util.lazy_numpy import np

ARRAY_ROWS_MIN: Final = 100
"""The number of rows from which arrays are faster than lists."""
_JSON: Final = 0
"""The extension type of a column in JSON. An array's type is the size of its elements."""

type Pick = Callable[[Any], Any]
"""Selects the same positions from any column."""


def picker(positions: Any) -> Pick:
    """Return the function that selects the positions in this ascending array, which must not be empty."""
    first, last = positions.item(0), positions.item(-1)
    if last - first < len(positions):
        return lambda column: column if len(column) == len(positions) else column[first : last + 1]
    get = cache(lambda: itemgetter(*positions.tolist()))
    return lambda column: get()(column) if isinstance(column, list | tuple) else column[positions]


def joined(columns: Sequence[Any]) -> Any:
    """Return the concatenation of some columns, each of which is a list, a tuple or an array."""
    return columns[0] if len(columns) == 1 else list(chain.from_iterable(map(listed, columns)))


def listed(column: Any) -> Sequence[Any]:
    """Return a column's elements as Python objects."""
    return column if isinstance(column, list | tuple) else column.tolist()


def groups_of(labels: Any) -> Iterator[tuple[int, Any]]:
    """Yield each distinct number in an array, with the ascending array of its positions."""
    if not len(labels):
        return
    lowest = labels.min()
    span = labels.max() - lowest
    if not span:
        yield int(lowest), np.arange(len(labels))
        return
    # Short integers are sorted by counting, which is several times as fast.
    order = (labels if span >> 16 else (labels - lowest).astype(np.uint16)).argsort(stable=True)
    starts = np.flatnonzero(np.diff(labels[order])) + 1
    for start, stop in pairwise([0, *starts.tolist(), len(labels)]):
        yield int(labels[order[start]]), order[start:stop]


class Table(msgspec.Struct, array_like=True):
    """The rows of one aggregate in a block. A long column of integers may be an array instead of a list."""

    keys: Any
    """The position of each row's key in the block's keys."""
    columns: Sequence[Any]
    unknown: Sequence[int] = ()
    """The positions of the keys that had records before the program had this aggregate."""


class Block(msgspec.Struct, array_like=True):
    """Distinct keys, and a table for the definition of each aggregate."""

    keys: Sequence[bytes]
    tables: dict[str, Table]

    def cut(self, labels: Sequence[int]) -> dict[int, Block]:
        """Return a block for each label, given the label of each key."""
        label_of = np.asarray(labels)
        new_position = np.empty(len(label_of), np.int32)
        blocks = {}
        for label, positions in groups_of(label_of):
            new_position[positions] = np.arange(len(positions))
            blocks[label] = Block(picker(positions)(self.keys), {name: Table((), ()) for name in self.tables})
        if len(blocks) == 1:
            return dict.fromkeys(blocks, self)

        for name, table in self.tables.items():
            keys = np.asarray(table.keys, np.intp)
            for label, rows in groups_of(label_of[keys]):
                columns = list(map(picker(rows), table.columns))
                blocks[label].tables[name] = Table(new_position[keys[rows]], columns)
            for key in table.unknown:
                cut_table = blocks[label_of[key]].tables[name]
                cut_table.unknown = cut_table.unknown or []
                cut_table.unknown += [int(new_position[key])]  # type: ignore[operator]
        return blocks

    def by_key(self) -> list[Block]:
        """Return a block for each key. This is several times as fast as giving each key a label in
        :meth:`cut`.
        """
        blocks = [Block([key], {}) for key in self.keys]
        for name, table in self.tables.items():
            rows: list[list[Any]] = [[] for _ in blocks]
            for key, *row in zip(*map(listed, (table.keys, *table.columns)), strict=True):
                rows[key].append(row)
            unknown = set(table.unknown)
            for key, (block, own) in enumerate(zip(blocks, rows, strict=True)):
                block.tables[name] = Table(
                    [0] * len(own), list(zip(*own, strict=True)), [0] * (key in unknown)
                )
        return blocks

    def encode(self) -> bytes:
        """Return the block as MessagePack."""
        try:
            return _encode(self)
        except OverflowError:  # Only JSON has integers of more than 64 bits.
            tables = {
                name: Table(
                    table.keys,
                    [Ext(_JSON, msgspec.json.encode(listed(each))) for each in table.columns],
                    table.unknown,
                )
                for name, table in self.tables.items()
            }
            return _encode(Block(self.keys, tables))

    def pieces(self, bytes_max: int) -> list[bytes]:
        """Encode the block in pieces of at most this size, unless a single row is larger."""
        data = self.encode()
        if len(data) <= bytes_max:
            return [data]

        if len(self.keys) > 1:
            count = len(data) // bytes_max + 1
            parts = list(self.cut([key * count // len(self.keys) for key in range(len(self.keys))]).values())
        elif any(len(table.keys) > 1 for table in self.tables.values()):
            parts = [self._half(is_second=False), self._half(is_second=True)]
        else:
            return [data]
        return [piece for part in parts for piece in part.pieces(bytes_max)]

    def _half(self, *, is_second: bool) -> Block:
        tables = {}
        for name, table in self.tables.items():
            middle = len(table.keys) // 2
            rows = slice(middle, None) if is_second else slice(middle)
            tables[name] = Table(table.keys[rows], [column[rows] for column in table.columns], table.unknown)
        return Block(self.keys, tables)

    def is_valid(self) -> bool:
        """Return whether every row is complete and has a key."""
        return all(
            all(len(column) == len(table.keys) for column in table.columns)
            and (not len(table.keys) or 0 <= np.min(table.keys) <= np.max(table.keys) < len(self.keys))
            for table in self.tables.values()
        )


def _encode_array(array: Any) -> Ext:
    return Ext(array.itemsize, array.astype(f"<i{array.itemsize}", copy=False).tobytes())


def _decode_column(code: int, data: memoryview) -> Any:
    return msgspec.json.decode(data) if code == _JSON else np.frombuffer(data, f"<i{code}")


_encode: Final = msgspec.msgpack.Encoder(enc_hook=_encode_array).encode
decode_block: Final = msgspec.msgpack.Decoder(Block, ext_hook=_decode_column).decode
"""Decodes the result of :meth:`Block.encode`."""
