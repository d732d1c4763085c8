"""Stores a note in a Dataset's context that says how the Dataset was read from its topics.

Ray passes the context on to all derived Datasets. The description is therefore still available after
``materialize()``, when the plan no longer contains the source.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final
from uuid import uuid4

if TYPE_CHECKING:
    import pyarrow as pa
    import ray.data

    from raftlog.data.naming import Naming

_KEY: Final = "raftlog.read"


@dataclass(frozen=True)
class Columns:
    """Describes the columns that a read with a schema returns."""

    schema: pa.Schema
    naming: Naming
    is_inferred: bool
    """True if the columns were inferred from JSON without a schema."""


@dataclass(frozen=True)
class ReadNote:
    """Describes one call of ``read_topic``, or one batch of a stream."""

    group: str | None = None
    """The consumer group at whose committed offsets the read starts, if any."""
    columns: Columns | None = None
    id: str = field(default_factory=lambda: uuid4().hex)
    dead_letters: int = 0
    """The number of records that were left out of a batch, because they do not fit its schema."""

    def attach(self, ds: ray.data.Dataset) -> None:
        """Store this note in the Dataset's context."""
        ds.context.set_config(_KEY, self)


def note_of(ds: ray.data.Dataset) -> ReadNote:
    """Return the note that says how a Dataset was read from its topics, or an empty note if it has none. A
    union or join has the note of its first input.
    """
    note: ReadNote = ds.context.get_config(_KEY) or ReadNote()
    return note
