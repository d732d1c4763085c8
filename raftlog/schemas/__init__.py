"""Typed values: what a schema says of a topic's values, as columns and back.

A schema is a pydantic model, an Arrow schema or a registry's. ``value_schema.py`` has what each of them can
do: decode values to columns, or say why they do not fit, and encode columns to values.

For JSON, ``fields.py`` describes an object's fields. pyarrow parses all values at once
(``json_parsing.py``), and what it refuses is decoded one by one (``json_rows.py``), which decides.
``json_schema.py`` has both, and ``json_writing.py`` is the way back. ``models.py`` reads pydantic models.
Without a schema, ``shapes.py`` notes what values have been, and ``inferring.py`` chooses columns for that.

``registry.py`` asks a registry, ``framing.py`` tells which of its schemas a value names, and
``avro_schema.py`` reads and writes Avro, within ``avro_limits.py``. ``registered_json.py`` reads JSON Schema,
and ``keys.py`` uses any of these for keys.

Nothing here needs Ray: ``raftlog.data`` reads and writes topics with it. Begin with ``json_schema.py``.
"""

from __future__ import annotations

from typing import Any

__all__ = ["Registry"]


def __getattr__(name: str) -> Any:
    if name == "Registry":
        from raftlog.schemas.registry import Registry

        return Registry
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
