"""What a Dataset remembers of its read. Ray hands a Dataset's context on to all that are made of it, so this
is known after ``materialize()`` too, when the plan has no source any more."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from uuid import uuid4

if TYPE_CHECKING:
    import pyarrow as pa
    import ray.data

    from raftlog.data.naming import Naming
    from raftlog.schemas.shapes import Shape

_KEY: Final = "raftlog.read"


@dataclass(frozen=True)
class Columns:
    """What a read with a schema returns."""

    schema: pa.Schema
    naming: Naming
    shapes: Mapping[str, Shape]
    """What the values of a column were, if its type was inferred from them."""


@dataclass(frozen=True)
class ReadNote:
    """One call of ``read_topic``, or one batch of a stream."""

    group: str | None = None
    """At whose offsets it begins."""
    columns: Columns | None = None
    id: str = field(default_factory=lambda: uuid4().hex)

    def attach(self, ds: ray.data.Dataset) -> None:
        """Let the Dataset of this read have it."""
        ds.context.set_config(_KEY, self)


def note_of(ds: ray.data.Dataset) -> ReadNote:
    """The note of a Dataset; of a union or join, that of its first part."""
    note: ReadNote = ds.context.get_config(_KEY) or ReadNote()
    return note
