"""The user-facing view of a table: a read-only mapping from each key to its newest value.

Keys and values are stored as raw bytes, and deserialised on each access. A table therefore loads quickly and
has a known size, and mutating a returned value does not change the table.
"""

import logging
import sys
from abc import abstractmethod
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, Final

from raftlog.client.consumer.key_places import KeyPlaces, MustRemember
from raftlog.errors import AmbiguousKey, ConfigError, DeserializationError, InvalidRecord
from raftlog.record.encoding import encode_key
from raftlog.record.types import Record
from raftlog.serde import Deserializer, Serde, deserializer_of

log = logging.getLogger("raftlog.client")

Rows = dict[bytes, Any]
"""The newest value of each key, not yet deserialized. A value is replaced but never changed."""
_AMBIGUOUS: Final = object()
"""The value of a key that has records in several partitions."""
_AN_AMBIGUOUS_KEY: Final[Any] = object()
"""The rows have one of their ambiguous keys under this key, so that snapshots include it."""


class RowBuilder:
    """Applies the records of a topic, from its beginning, to ``rows``."""

    def __init__(self) -> None:
        self.rows: Rows = {}
        self.places: KeyPlaces | None = None
        """Finds the keys that are in several partitions. The table sets it before the first record."""
        self._has_warned = False

    @property
    def is_consistent(self) -> bool:
        """Whether the rows may be shown, provided that the topic has been read to its end."""
        return True

    def apply(self, records: list[Record]) -> None:
        """Apply the next records.

        Raises:
            MustRemember: The table has to reload.
        """
        rows = self.rows
        try:
            ambiguous = set() if self.places is None else self.places.find_ambiguous(records)
        except MustRemember as reload:  # These rows stay visible during the reload.
            self._mark_ambiguous(reload.misplaced & rows.keys())
            raise

        if ambiguous:
            self._mark_ambiguous(ambiguous)
            records = [record for record in records if record.key not in ambiguous]

        for record in records:
            key = record.key
            value = record.value
            if key is None:
                self._warn_of_missing_key(record)
            elif value is None:
                rows.pop(key, None)
            else:
                rows[key] = value

    def _mark_ambiguous(self, keys: set[bytes]) -> None:
        if keys:
            self.rows[_AN_AMBIGUOUS_KEY] = min(keys)
            self.rows.update(dict.fromkeys(keys, _AMBIGUOUS))

    def _warn_of_missing_key(self, record: Record) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning(
                "table %r ignores records without a key; the first is in partition %d at offset %d",
                record.topic,
                record.partition,
                record.offset,
            )


class Format:
    """Converts a table's keys and values between objects and bytes.

    Args:
        topic: The topic's name, for error messages.
        value_deserializer: See ``raftlog.serde``. If it is None, values are bytes.
        key_serde: An object with ``serialize`` and ``deserialize``, such as ``raftlog.serde.string``. If it
            is None, keys are returned as bytes, and may be looked up as bytes, strings or integers.

    Raises:
        ConfigError: ``value_deserializer`` or ``key_serde`` is invalid.
    """

    follows_recreated_topic = True
    """Whether the table loads a new topic of the same name, instead of raising ``UnknownTopic``."""

    def __init__(self, topic: str, value_deserializer: Any, key_serde: Serde[Any] | None) -> None:
        if key_serde is not None and not (
            callable(getattr(key_serde, "serialize", None))
            and callable(getattr(key_serde, "deserialize", None))
        ):
            raise ConfigError(f"key_serde={key_serde!r} needs the methods serialize and deserialize")
        self.topic = topic
        self.given = value_deserializer, key_serde
        self._deserialize_value: Deserializer | None = deserializer_of(value_deserializer)
        self._key_serde = key_serde

    def new_builder(self) -> RowBuilder:
        """Return what turns the topic's records into rows."""
        return RowBuilder()

    def memory_of(self, value: Any) -> int:
        """Return the bytes of memory that the value of a row takes."""
        return sys.getsizeof(value)

    def encode_key(self, key: Any) -> bytes:
        """Serialize a key. Raise ConfigError if its type needs a ``key_serde`` and there is none."""
        if self._key_serde is not None:
            return self._key_serde.serialize(key)
        try:
            return key if type(key) is bytes else encode_key(key, f"a key of the table {self.topic!r}")
        except InvalidRecord as error:
            raise ConfigError(error.message, hint="convert it, or open the table with a key_serde") from None

    def decode_key(self, key: bytes) -> Any:
        """Deserialize a key. Raise DeserializationError if the key serde fails."""
        if self._key_serde is None:
            return key
        return self._decode(self._key_serde.deserialize, key, key, "key")

    def decode_value(self, key: bytes, value: bytes) -> Any:
        """Deserialize a value. Raise DeserializationError if the deserializer fails."""
        deserialize = self._deserialize_value
        if deserialize is None:
            return value
        return self._decode(deserialize, value, key, "value")

    def _decode(self, deserialize: Callable[[bytes], Any], data: bytes, key: bytes, what: str) -> Any:
        try:
            return deserialize(data)
        except Exception as error:  # user code: any exception concerns only this record
            raise DeserializationError(
                f"cannot deserialise the {what} of key {key!r} in table {self.topic!r}: {error!r}",
                topic=self.topic,
                hint="open the table with a deserializer that reads it, or overwrite or delete the key",
            ) from error


class TableView(Mapping[Any, Any]):
    """A read-only mapping of key to newest value."""

    _format: Format

    @property
    @abstractmethod
    def _rows(self) -> Rows:
        """The table's current rows."""

    def __getitem__(self, key: Any) -> Any:
        encoded = self._format.encode_key(key)
        value = self._rows.get(encoded)
        if value is None:
            raise KeyError(key)
        if value is _AMBIGUOUS:
            raise self._ambiguous_key_error(encoded)
        return self._format.decode_value(encoded, value)

    def __contains__(self, key: object) -> bool:
        encoded = self._format.encode_key(key)
        value = self._rows.get(encoded)
        if value is _AMBIGUOUS:
            raise self._ambiguous_key_error(encoded)
        return value is not None

    def __len__(self) -> int:
        return len(self._checked(self._rows))

    def _checked(self, rows: Rows) -> Rows:
        """Return the rows for a call that concerns all keys. Raise AmbiguousKey if any of them is."""
        if _AN_AMBIGUOUS_KEY in rows:
            raise self._ambiguous_key_error(rows[_AN_AMBIGUOUS_KEY])
        return rows

    def _ambiguous_key_error(self, key: bytes) -> AmbiguousKey:
        return AmbiguousKey(
            f"key {key!r} has records in several partitions of {self._format.topic!r}, so its newest value "
            "is unknown",
            topic=self._format.topic,
            hint="its producers use different partitioners, or the topic has gained partitions: write the "
            "current values to a new topic, with one partitioner",
        )

    def _count_keys(self) -> int:
        """Return the number of keys for ``repr``, including the ambiguous ones."""
        rows = self._rows
        return len(rows) - (_AN_AMBIGUOUS_KEY in rows)

    def __iter__(self) -> Iterator[Any]:
        # Another thread may change the rows, so copy the keys first, which is atomic.
        rows = self._rows
        keys = list(rows)
        self._checked(rows)
        return map(self._format.decode_key, keys)

    def items(self) -> ItemsView[Any, Any]:
        """Return a snapshot of all keys and values."""
        return _Items(self._checked_snapshot())

    def values(self) -> ValuesView[Any]:
        """Return a snapshot of all values."""
        return _Values(self._checked_snapshot())

    def _checked_snapshot(self) -> Snapshot:
        snapshot = self.snapshot()
        self._checked(snapshot._rows)
        return snapshot

    def snapshot(self) -> Snapshot:
        """Return the table's current contents as an immutable mapping.

        The snapshot shares its keys and values with the table, so it takes little memory as long as few of
        them change.
        """
        return Snapshot(self._format, self._rows.copy())

    def memory_usage(self) -> int:
        """Return the bytes of memory that the keys and values take in this process. This scans all rows."""
        rows = self._rows.copy()
        value_bytes = sum(map(self._format.memory_of, rows.values()))
        key_bytes = sum(map(sys.getsizeof, rows))
        return sys.getsizeof(rows) + key_bytes + value_bytes


class Snapshot(TableView):
    """The contents of a table at one moment. Created by :meth:`raftlog.Table.snapshot`."""

    def __init__(self, table_format: Format, rows: Rows) -> None:
        self._format = table_format
        self._kept = rows

    @property
    def _rows(self) -> Rows:
        return self._kept

    def snapshot(self) -> Snapshot:
        """Return this snapshot itself, because it never changes."""
        return self

    def __repr__(self) -> str:
        return f"<snapshot of table {self._format.topic!r} with {self._count_keys()} keys>"


class _Items(ItemsView[Any, Any]):
    _mapping: Snapshot

    def __iter__(self) -> Iterator[tuple[Any, Any]]:
        table_format = self._mapping._format
        for key, value in self._mapping._rows.items():
            yield table_format.decode_key(key), table_format.decode_value(key, value)


class _Values(ValuesView[Any]):
    _mapping: Snapshot

    def __iter__(self) -> Iterator[Any]:
        table_format = self._mapping._format
        return (table_format.decode_value(key, value) for key, value in self._mapping._rows.items())
