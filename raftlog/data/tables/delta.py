"""Commits to Delta tables: files of rows, together with the offsets up to which they were read.

The offsets are what the format has for this: the versions of application transactions, of which a commit has
one for each partition. They stay in the table's checkpoints, but do not go back when the table is restored.

A commit is the log's next file, which the store creates only if it does not exist. deltalake would try again
with the file after that, without comparing the offsets, so it may try only once. Each commit also has a mark,
by which an attempt is found whose answer was lost.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import TYPE_CHECKING, Final
from uuid import uuid4

import pyarrow as pa

from raftlog.data.tables.attempts import ATTEMPTS, COMMIT_TIMEOUT_S, LOAD_TIMEOUT_S, Attempts, GaveUp
from raftlog.data.tables.fitting import additional_fields
from raftlog.data.tables.positions import Place, Positions, Step
from raftlog.errors import Busy, CommitInDoubt, ConfigError, ConnectionLost, TransactionAborted
from raftlog.telemetry.visible import has_password, shown_address, shown_error

try:
    from deltalake import CommitProperties, DeltaTable, Schema, Transaction
    from deltalake.exceptions import (
        CommitFailedError,
        DeltaProtocolError,
        SchemaMismatchError,
        TableNotFoundError,
    )
except ImportError as error:
    raise ConfigError(f"Delta tables need deltalake ({error}): pip install 'raftlog[data,tables]'") from error

if tuple(map(int, version("deltalake").split(".")[:2])) < (1, 6):
    raise ConfigError(
        "Delta tables need deltalake 1.6 or newer, which commits offsets with the rows: "
        "pip install 'raftlog[data,tables]'"
    )

if TYPE_CHECKING:
    from deltalake.transaction import AddAction

MARK: Final = "raftlog.write"
"""In the information of a commit, what tells it from all others."""

_REFUSALS: Final = (
    DeltaProtocolError,
    SchemaMismatchError,
    AttributeError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""Errors that the same call would raise again."""
_RULES: Final = {"delta.generationExpression", "delta.identity.start", "delta.invariants"}
"""What fields may have, and whoever writes has to see to."""


@dataclass(frozen=True, slots=True)
class Written:
    """Data files that are not in the table yet."""

    files: Sequence[AddAction]
    table_id: str
    """Of the table for which they were written."""


class DeltaLog:
    """A Delta table.

    Args:
        uri: a folder, or a URL such as ``s3://bucket/orders``.
        storage_options: of deltalake.
        attempts: how long to wait for the store.
    """

    def __init__(
        self, uri: str, storage_options: Mapping[str, str] | None = None, attempts: Attempts = ATTEMPTS
    ) -> None:
        if has_password(uri):
            raise ConfigError(
                f"table {shown_address(uri)}: credentials belong in storage_options, not in the URL"
            )
        self.uri = uri if "://" in uri else str(Path(uri).absolute())
        self.storage_options = dict(storage_options or {})
        self._attempts = attempts

    def __str__(self) -> str:
        return f"table {shown_address(self.uri)}"

    def load(self) -> DeltaTable:
        """The table as it is now.

        Raises:
            ConfigError: there is no such table, or it has rules that its writers have to apply.
            ConnectionLost: the store does not answer.
        """
        try:
            return self._attempts.repeat(self._load, f"load {self}", LOAD_TIMEOUT_S, _REFUSALS)
        except GaveUp as gave_up:
            raise ConnectionLost(f"the store of {self} does not answer ({gave_up})") from gave_up

    def _load(self) -> DeltaTable:
        try:
            table = DeltaTable(self.uri, storage_options=self.storage_options)
        except TableNotFoundError as error:
            raise ConfigError(
                f"there is no Delta {self}: deltalake.DeltaTable.create(…, schema=…) creates it"
            ) from error
        rules = [name for name in table.metadata().configuration if name.startswith("delta.constraints.")]
        rules += [
            f"{name} of {each.name}" for each in table.schema().fields for name in _RULES & {*each.metadata}
        ]
        if rules:
            raise ConfigError(
                f"{self} has rules that are not applied to rows of pipelines: {', '.join(rules)}"
            )
        return table

    def positions(self, step: Step) -> Positions:
        """How far the table is with a pipeline, in the partitions of a step."""
        return _positions_in(self.load(), step)

    def append(self, written: Written, step: Step | None) -> None:
        """Add files to the table, in one commit.

        Args:
            written: the files, also none at all.
            step: the offsets of their rows, for which the table must be where they begin. None: their rows
                are nobody's.

        Raises:
            StaleOffsets: it is elsewhere.
            TransactionAborted: the table is not the one for which the files were written.
            CommitInDoubt: the store does not answer for minutes.
            Busy: others have committed before each attempt, for minutes.
        """
        mark = uuid4().hex
        tried: list[int] = []
        """The versions that the attempts would have been."""
        in_doubt = False

        def attempt() -> None:
            nonlocal in_doubt
            table = self._load()
            if tried and _has_mark(table, tried[0], mark):
                return
            if str(table.metadata().id) != written.table_id:
                raise TransactionAborted(
                    f"{self} was created anew while its rows were written: nothing was committed",
                    hint="run the pipeline again",
                )
            transactions = []
            if step is not None:
                step.check(_positions_in(table, step), str(self), in_doubt)
                transactions = [Transaction(_app_id(step, place), end) for place, end in step.ends.items()]
            properties = CommitProperties({MARK: mark}, 0, transactions)
            tried.append(table.version() + 1)
            try:
                table.create_write_transaction(
                    list(written.files),
                    "append",
                    table.schema(),
                    table.metadata().partition_columns,
                    commit_properties=properties,
                )
            except CommitFailedError as error:
                if self._load().version() < tried[-1]:
                    raise ConfigError(f"{self} takes no such commit: {shown_error(error)}") from error
                raise  # somebody was first
            except Exception as error:
                in_doubt = in_doubt or not isinstance(error, _REFUSALS)
                raise

        try:
            self._attempts.repeat(attempt, f"commit to {self}", COMMIT_TIMEOUT_S, _REFUSALS)
        except GaveUp as gave_up:
            if in_doubt:
                raise CommitInDoubt(
                    f"{self}: its store does not say whether the rows are there ({gave_up})",
                    hint="run the pipeline again: it goes on where the table is",
                ) from gave_up
            raise Busy(f"{self}: nothing could be committed ({gave_up})") from gave_up

    def add_columns(self, schema: pa.Schema) -> None:
        """Give the table the columns that rows of a schema have in addition.

        Raises:
            ConfigError: it cannot have such columns.
            ConnectionLost: the store does not answer.
        """

        def attempt() -> None:
            table = self._load()
            if fields := additional_fields(schema, arrow_schema(table)):
                table.alter.add_columns(Schema.from_arrow(pa.schema(fields)).fields)

        try:
            self._attempts.repeat(attempt, f"add columns to {self}", COMMIT_TIMEOUT_S, ())
        except GaveUp as gave_up:
            raise ConfigError(f"{self} cannot have the columns of these rows: {gave_up}") from gave_up


def arrow_schema(table: DeltaTable) -> pa.Schema:
    """The table's columns."""
    return pa.schema(table.schema().to_arrow())


def _positions_in(table: DeltaTable, step: Step) -> Positions:
    found = {place: table.transaction_version(_app_id(step, place)) for place in step.ends}
    return Positions({place: offset for place, offset in found.items() if offset is not None}, step.topics)


def _app_id(step: Step, place: Place) -> str:
    return f"raftlog:{step.pipeline}:{place.topic_id}:{place.partition}"


def _has_mark(table: DeltaTable, first: int, mark: str) -> bool:
    """Whether one of the commits from version ``first`` on has the mark."""
    count = table.version() - first + 1
    return count > 0 and any(each.get(MARK) == mark for each in table.history(count))
