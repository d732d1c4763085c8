"""Converts a topic's values to Arrow columns and back, according to a schema.

A schema is a pydantic model, an Arrow schema, a Protobuf class or a schema in a registry. ``value_schema.py``
defines their common interface: decode values to columns, reporting why any value does not match, and encode
columns to values.

For JSON, ``fields.py`` describes an object's fields. On the fast path, pyarrow parses all values at once
(``json_parsing.py``). The values that it rejects take the slow path (``json_rows.py``), which decodes them
one by one and has the final say. ``json_schema.py`` combines both paths, and ``json_writing.py`` encodes.
``models.py`` reads pydantic models. Without a schema, ``shapes.py`` summarizes the values seen so far, and
``inferring.py`` chooses columns from that summary, within the limits of a table (``table_rules.py``).
``siblings.py`` names the extra columns for values that do not fit a field's own column.
``strays.py`` keeps a record with an unusual type from changing the columns of ``log.process``, and
``declaring.py`` writes the schema that a user should declare for such records.

``registry.py`` defines how users specify a schema registry, ``registry_client.py`` queries the registry, and
``framing.py`` finds the schema id in each value. ``avro_schema.py`` reads and writes Avro, subject to the
limits in ``avro_limits.py``, and ``protobuf_schema.py`` does that for Protobuf. ``registered_json.py`` reads
JSON Schema, and ``keys.py`` applies any kind of schema to keys.

A value that is read and written again must be equal for the format's own library, or be rejected. The
libraries that convert values guess and round in places, so they get simpler schemas with the same encoding
(``avro_plain.py``, ``protobuf_plain.py``). ``nested.py`` converts and checks their columns in bulk.

This package does not need Ray. ``raftlog.data`` uses it to read and write topics. Start reading with
``json_schema.py``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftlog.schemas.registry import Registry

__all__ = ["Registry"]


def __getattr__(name: str) -> Any:
    if name == "Registry":
        from raftlog.schemas.registry import Registry

        return Registry
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
