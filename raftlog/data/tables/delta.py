"""Commits data files to Delta tables, together with the offsets up to which their rows were read.

The offsets are stored as the versions of Delta's application transactions, one per partition in each commit.
They survive in the table's checkpoints. A RESTORE does not roll them back, so if the history has a RESTORE
after the pipeline's last commit, the offsets of the restored version are used.

Three further application transactions each store a version number of the table: the version of each
pipeline's last commit, the version of the last RESTORE that any pipeline has seen, and the version of the
last maintenance (``delta_upkeep.py``). The first two reveal a RESTORE even after its entry has expired from
the log. ``delta_expiry.py`` handles tables that let application transactions expire.

A commit creates the next file of the Delta log, which the store allows only if the file does not exist yet.
On a conflict, deltalake would retry with the following file without comparing the offsets, so its retries are
disabled. Each commit also carries a unique marker, by which an attempt whose response was lost can be found.
"""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from importlib.metadata import version
from itertools import takewhile
from pathlib import Path
from typing import Any, Final, TypeVar
from uuid import uuid4

import numpy as np
import pyarrow as pa
import pyarrow.fs

from raftlog.data.tables.attempts import ATTEMPTS, COMMIT_TIMEOUT_S, LOAD_TIMEOUT_S, Attempts, GaveUp
from raftlog.data.tables.changes import Changes, key_ranges, rows_with_keys, rows_without_keys
from raftlog.data.tables.creation import Creation, check_partitioning, partition_field
from raftlog.data.tables.durability import check_durable
from raftlog.data.tables.fitting import additional_fields, with_columns
from raftlog.data.tables.positions import Place, Positions, Step
from raftlog.errors import ConfigError, RaftlogError, TransactionAborted
from raftlog.schemas.table_rules import TableRules
from raftlog.util.visible import has_password, redact_address, redact_error

try:
    from deltalake import (
        CommitProperties,
        DeltaTable,
        PostCommitHookProperties,
        QueryBuilder,
        Schema,
        Transaction,
    )
    from deltalake.exceptions import (
        CommitFailedError,
        DeltaError,
        DeltaProtocolError,
        SchemaMismatchError,
        TableNotFoundError,
    )
    from deltalake.fs import DeltaStorageHandler
    from deltalake.transaction import AddAction

    from raftlog.data.tables import delta_expiry
    from raftlog.data.tables.delta_expiry import stored_version
    from raftlog.data.tables.delta_upkeep import NO_HOOKS, UPKEEP_INTERVAL_VERSIONS, maintain
except ImportError as error:
    raise ConfigError(
        f"Delta tables need deltalake (importing it failed: {error}): pip install 'raftlog[data,tables]'"
    ) from error

if tuple(map(int, version("deltalake").split(".")[:2])) < (1, 6):
    raise ConfigError(
        "Delta tables need deltalake 1.6 or newer, because older versions cannot commit offsets together "
        "with the rows: pip install 'raftlog[data,tables]'"
    )

__all__ = ["AddAction", "DeltaLog", "Written", "arrow_schema"]

T = TypeVar("T")

logger = logging.getLogger("raftlog.data")

WRITE_ID_KEY: Final = "raftlog.write"
"""The commit-info key that holds a unique id for each write."""
GROUP: Final = "raftlog.group"
"""The commit-info key that holds the name of the pipeline's consumer group."""
LONG_HISTORY_VERSIONS: Final = 10_000
"""raftlog warns about a Delta table whose log has more versions than this, because every write lists the
whole log several times.
"""
_RESTORE_APP_ID: Final = "raftlog-restore"
_UPKEEP_APP_ID: Final = "raftlog-upkeep"
_NEW_GROUP_HINT: Final = (
    "continue with another group and with start={(topic, partition): offset} set after the last records in "
    "the table, or recreate the table and keep the group"
)

_PERMANENT_ERRORS: Final = (
    DeltaProtocolError,
    SchemaMismatchError,
    AttributeError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""Permanent errors, which are not retried."""
_PLANNING_ERROR: Final = "Error during planning"
_UNSUPPORTED_FEATURES: Final = "Unsupported table features"
_ACTION: Final = "raftlog_merge_action"
"""The column that tells a merge what to do with each of its source rows."""
_UPSERT, _DELETE, _INSERT = range(3)
_WRITER_RULE_KEYS: Final = {"delta.generationExpression", "delta.identity.start", "delta.invariants"}
"""The metadata keys by which a Delta column declares a rule that writers must enforce. raftlog cannot enforce
these rules, so it rejects tables that use them.
"""


@dataclass(frozen=True, slots=True)
class Written:
    """Data files that have been written but not yet committed to the table."""

    files: Sequence[AddAction]
    table_id: str
    """The id of the table for which the files were written."""
    changes: Changes | None = None
    """For a write with ``key=``, the upserts and deletes to merge instead of appending files."""


class DeltaLog:
    """Loads a Delta table and commits to it.

    Args:
        uri: A folder, or a URL such as ``s3://bucket/orders``.
        storage_options: The storage options to pass to deltalake.
        attempts: Retries failed calls to the store.
        creation: How to create the table if it does not exist.
        keep_history_s: The age at which a write deletes old versions, or None to leave that to the table.

    Attributes:
        has_long_history: Whether :meth:`positions` has found so many versions that writes are slow.
    """

    # deltalake can add a field to the values of a map, but then cannot merge into the table or query it.
    # Its merge panics on a date beyond about the year 262,000.
    rules = TableRules(
        extends_maps=False, omits_empty_siblings=True, stored_name=str.lower, upserted_days_max=95_000_000
    )

    def __init__(
        self,
        uri: str,
        storage_options: Mapping[str, str] | None = None,
        attempts: Attempts = ATTEMPTS,
        creation: Creation | None = None,
        keep_history_s: float | None = None,
    ) -> None:
        if has_password(uri):
            raise ConfigError(
                f"cannot open table {redact_address(uri)}: credentials belong in storage_options, not in "
                "the URL"
            )
        check_durable("table", uri)
        self.uri = uri if "://" in uri else str(Path(uri).absolute())
        self.storage_options = dict(storage_options or {})
        self._attempts = attempts
        self._creation = creation
        self._keep_history_s = keep_history_s
        self.has_long_history = False

    def __str__(self) -> str:
        return f"table {redact_address(self.uri)}"

    def load(self) -> DeltaTable:
        """Load the current version of the table.

        Raises:
            ConfigError: The table does not exist, uses column mapping, or has constraints that writers must
                enforce.
            ConnectionLost: The store does not respond.
        """
        return self._with_retries(self._load, f"load {self}", LOAD_TIMEOUT_S)

    def find(self) -> DeltaTable | None:
        """Load the table as :meth:`load` does, but return None if it has yet to be created."""
        return self._with_retries(self._find, f"load {self}", LOAD_TIMEOUT_S)

    def _with_retries(self, attempt: Callable[[], T], what: str, seconds: float) -> T:
        try:
            return self._attempts.repeat(attempt, what, seconds, _PERMANENT_ERRORS)
        except GaveUp as gave_up:
            raise gave_up.unreachable_error(self, "store") from gave_up

    def _load(self) -> DeltaTable:
        if (table := self._find()) is None:
            raise TransactionAborted(
                f"{self} was dropped while its rows were being written", hint="run the pipeline again"
            )
        return table

    def _find(self) -> DeltaTable | None:
        """Load the table, and check that raftlog can write to it. Return None if it does not exist, but the
        write may create it.
        """
        try:
            table = DeltaTable(self.uri, storage_options=self.storage_options)
        except TableNotFoundError as error:
            if self._creation is not None:
                return None
            raise ConfigError(
                f"there is no Delta {self}: pass create=True, or create it with "
                "deltalake.DeltaTable.create(…, schema=…)"
            ) from error

        writer_rules = [
            name for name in table.metadata().configuration if name.startswith("delta.constraints.")
        ]
        writer_rules += [
            f"{name} of {field.name}"
            for field in table.schema().fields
            for name in _WRITER_RULE_KEYS & {*field.metadata}
        ]

        # The files would have the logical column names, which readers would see as nulls.
        if (mode := table.metadata().configuration.get("delta.columnMapping.mode", "none")).lower() != "none":
            raise ConfigError(
                f"cannot write to {self}, because it uses column mapping (delta.columnMapping.mode is "
                f"{mode!r}), which raftlog does not support",
                hint="write to a table without column mapping",
            )
        if writer_rules:
            raise ConfigError(
                f"cannot write to {self}, because it has rules that raftlog does not enforce: "
                f"{', '.join(writer_rules)}"
            )
        return table

    def positions(self, step: Step) -> Positions:
        """Return the offsets up to which the table already contains a consumer group's input. ``step``
        describes the pending write, and names the group and the partitions.
        """

        def attempt() -> Positions:
            table = self._find()
            if table is None:
                self.has_long_history = False
                return Positions()
            self.has_long_history = self._has_version(table.version() - LONG_HISTORY_VERSIONS)
            if (retention := table.metadata().configuration.get(delta_expiry.RETENTION_PROPERTY)) is not None:
                delta_expiry.warn_of_expiry(str(self), retention)

            positions, _ = self._positions(table, step)
            lacks_offsets = not step.written <= positions.offsets.keys()
            return replace(
                positions,
                is_renewal_due=bool(positions.offsets) and delta_expiry.is_renewal_due(table, step),
                may_have_expired=lacks_offsets and self._may_have_dropped_offsets(table, step),
            )

        return self._with_retries(attempt, f"load {self}", LOAD_TIMEOUT_S)

    def store(self) -> DeltaStorageHandler:
        """Return deltalake's client of the table's store, whose paths are relative to the table."""
        return DeltaStorageHandler(self.uri, self.storage_options)

    def _has_version(self, number: int) -> bool:
        """Return whether the table's log still has the entry of a version."""
        if number < 0:
            return False
        (entry,) = self.store().get_file_info([f"_delta_log/{number:020}.json"])
        return bool(entry.type == pyarrow.fs.FileType.File)

    def _positions(self, table: DeltaTable, step: Step) -> tuple[Positions, int | None]:
        """Return the offsets that the pipeline has stored in the table, and the table version of the newest
        Delta RESTORE since the pipeline's last commit (or None).
        """
        stored = _positions_in(table, step)
        version = table.version()
        restore = None
        source = table
        last_commit = stored_version(table, _pipeline_app_id(step))
        # A Delta RESTORE after the pipeline's last commit would make the stored offsets wrong, and searching
        # the table's history for one is slow. Skip the search if there are no offsets, or if the pipeline's
        # last commit is the table's current version.
        if not stored.offsets or last_commit == version:
            return stored, None

        # Walk back from the newest commit to the pipeline's last one. A RESTORE does not roll the stored
        # offsets back, so at each RESTORE, take those of the restored version and continue from there.
        oldest = version
        for commit in _history(table):
            oldest = commit["version"]
            # Skip the commits that a RESTORE has undone, and those that are newer than ``table``.
            if commit["version"] > version:
                continue
            # Commits by older releases do not name their group.
            if WRITE_ID_KEY in commit and commit.get(GROUP, step.pipeline) == step.pipeline:
                if last_commit is not None and last_commit < commit["version"] and GROUP in commit:
                    self._check_not_outdated(source, step, commit["version"])
                break
            if commit.get("operation") == "RESTORE":
                source = self._restored_by(commit, step)
                stored = _positions_in(source, step)
                version = source.version()
                last_commit = stored_version(source, _pipeline_app_id(step))
                restore = restore or commit["version"]
        else:
            self._check_for_expired_restore(table, step, stored, last_commit, oldest)
        return stored, restore

    def _check_not_outdated(self, table: DeltaTable, step: Step, newest_commit: int) -> None:
        """Raise ConfigError if only timed copies are left, although the pipeline has a newer commit than
        theirs.

        An older release has then written the table without renewing the copies, and Spark has dropped its
        offsets.
        """
        if table.transaction_version(_pipeline_app_id(step)) is None:
            raise ConfigError(
                f"cannot determine where to resume: group {step.pipeline!r} has written version "
                f"{newest_commit} of {self}, but the property {delta_expiry.RETENTION_PROPERTY} has removed "
                "the offsets of that version",
                hint=_NEW_GROUP_HINT,
            )

    def _may_have_dropped_offsets(self, table: DeltaTable, step: Step) -> bool:
        """Return whether offsets that the table lacks may have expired.

        They have not if the table was recreated since the pipeline wrote it, or restored to an earlier time.
        """
        can_expire = delta_expiry.lets_offsets_expire(table)
        version = oldest = table.version()
        for commit in _history(table):
            oldest = commit["version"]
            if commit["version"] > version:
                continue
            if commit.get(GROUP) == step.pipeline:
                # If even the version of this commit is missing, the property has been unset too late.
                return can_expire or stored_version(table, _pipeline_app_id(step)) is None
            if commit.get("operation") == "RESTORE":
                version = self._restored_by(commit, step).version()
        return can_expire and oldest > 0

    def _check_for_expired_restore(
        self, table: DeltaTable, step: Step, stored: Positions, last_commit: int | None, oldest: int
    ) -> None:
        """Raise ConfigError if a RESTORE has followed the pipeline's last commit, and both have left the log.

        A write that notices a RESTORE stores its version under ``_RESTORE_APP_ID``, which shows whether a
        known one lies between that commit and ``oldest``, the oldest version in the log.
        """
        seen_restore = stored_version(table, _RESTORE_APP_ID)
        if stored.offsets and seen_restore is not None and (last_commit or 0) < seen_restore < oldest:
            raise ConfigError(
                f"cannot determine where to resume: {self} was restored in version {seen_restore}, "
                f"after the last rows of group {step.pipeline!r}, and its log no longer says to which "
                "version",
                hint=_NEW_GROUP_HINT,
            )

    def _restored_by(self, commit: Mapping[str, Any], step: Step) -> DeltaTable:
        """Load the table version that a RESTORE commit went back to."""
        parameters = commit.get("operationParameters", {})
        table = self._load()
        try:
            if parameters.get("version") not in (None, "null"):
                table.load_as_version(int(parameters["version"]))
            # The RESTORE named a time instead of a version. deltalake records that time in milliseconds.
            # Spark records it without a time zone, which causes a ConfigError below.
            else:
                table.load_as_version(datetime.fromtimestamp(int(parameters["datetime"]) / 1000, UTC))
        except (DeltaError, KeyError, ValueError) as error:
            raise ConfigError(
                f"cannot determine where to resume: {self} was restored in version {commit['version']}, "
                f"but its log does not have the offsets of group {step.pipeline!r} for the restored "
                f"version: {redact_error(error)}",
                hint=_NEW_GROUP_HINT,
            ) from error
        return table

    def read_rows(self, keys: pa.Table, columns: Sequence[str]) -> pa.Table:
        """Return some columns, including the key, of the table's rows that have one of the keys."""
        return self._with_retries(
            lambda: _read_rows(self._load(), keys, columns), f"read {self}", LOAD_TIMEOUT_S
        )

    def append(self, written: Written, step: Step | None) -> None:
        """Add files to the table in one commit.

        Args:
            written: The files to add. There may be none.
            step: The offset ranges of the rows, which must start at the table's stored offsets. With None,
                the rows belong to no pipeline and no offsets are stored.

        Raises:
            StaleOffsets: The table's offsets differ from where the rows start.
            TransactionAborted: The table was dropped or recreated after the files were written.
            CommitInDoubt: The store did not respond for minutes, so the outcome is unknown.
            Busy: For minutes, every attempt lost the race to another writer.
        """
        write_id = uuid4().hex
        tried_versions: list[int] = []
        # The attempts update these flags. ``in_doubt`` becomes True for good once an attempt has failed in a
        # way that leaves open whether it committed. Later errors, including StaleOffsets from the offset
        # check, then report an unknown outcome. ``is_upkeep_due`` is the decision of the last attempt to
        # commit, and is acted on at the end.
        in_doubt = is_upkeep_due = False

        def attempt() -> None:
            nonlocal in_doubt, is_upkeep_due
            table = self._load()
            # An earlier attempt may have committed although its response was lost.
            if tried_versions and _has_write_id(table, tried_versions[0], write_id):
                return

            self._check_not_recreated(table, written.table_id)

            number = table.version() + 1
            transactions = (
                [] if step is None else self._offset_transactions(table, step, number, in_doubt=in_doubt)
            )
            # Upkeep merges small files and removes old versions. Record the version at which it runs.
            if is_upkeep_due := self._is_upkeep_due(table):
                transactions.append(Transaction(_UPKEEP_APP_ID, number))

            metadata = {WRITE_ID_KEY: write_id, GROUP: "" if step is None else step.pipeline}
            # Disable deltalake's own retries, which would not check the offsets again.
            properties = CommitProperties(
                custom_metadata=metadata, max_commit_retries=0, app_transactions=transactions
            )
            tried_versions.append(number)
            try:
                _commit(table, written, properties, self._hooks_for(number))
            except CommitFailedError as error:
                # If no other writer has created this version, the failure is not a conflict, and retrying
                # would not help.
                if self._load().version() < tried_versions[-1]:
                    raise ConfigError(f"{self} rejected the commit: {redact_error(error)}") from error
                raise  # Another writer committed first, so retry.
            except Exception as error:
                # If ``written`` has upserts or deletes, ``_commit`` runs a Delta merge. A merge that can
                # never work raises the same class as a failed request, but must not be retried.
                self._raise_if_merge_is_impossible(error)
                in_doubt = in_doubt or not isinstance(error, _PERMANENT_ERRORS)
                raise

        try:
            self._attempts.repeat(attempt, f"commit to {self}", COMMIT_TIMEOUT_S, _PERMANENT_ERRORS)
        except GaveUp as gave_up:
            raise gave_up.commit_error(self, "table", "store", in_doubt) from gave_up

        if is_upkeep_due and self._keep_history_s is not None:
            self._maintain(self._keep_history_s)

    def _check_not_recreated(self, table: DeltaTable, table_id: str) -> None:
        if str(table.metadata().id) != table_id:
            raise TransactionAborted(
                f"{self} was recreated while its rows were being written: nothing was committed",
                hint="run the pipeline again",
            )

    def _raise_if_merge_is_impossible(self, error: Exception) -> None:
        # deltalake raises the same classes for a failed request and for a merge that can never work.
        if _PLANNING_ERROR in str(error):
            raise ConfigError(f"deltalake cannot merge the rows into {self}: {redact_error(error)}") from None

    def _is_upkeep_due(self, table: DeltaTable) -> bool:
        if self._keep_history_s is None:
            return False
        last = table.transaction_version(_UPKEEP_APP_ID)
        return last is None or table.version() + 1 - last >= UPKEEP_INTERVAL_VERSIONS

    def _offset_transactions(
        self, table: DeltaTable, step: Step, number: int, *, in_doubt: bool
    ) -> list[Transaction]:
        """Check the table's offsets, and return the application transactions that store the new ones.

        They also store ``number``, the version to be committed, and the version of any RESTORE. Every attempt
        must check the offsets, because another writer may have advanced them.
        """
        stored, restore = self._positions(table, step)
        step.check(stored, str(self), in_doubt)
        versions = {_app_id(step, place): end for place, end in step.ends.items()}
        versions[_pipeline_app_id(step)] = number
        if restore is not None:
            versions[_RESTORE_APP_ID] = restore
        return delta_expiry.transactions_for(table, step, versions)

    def _maintain(self, keep_history_s: float) -> None:
        """Merge small files and remove old versions. A failure is only logged."""
        try:
            maintain(self._load(), keep_history_s)
        except Exception as error:  # noqa: BLE001 - the rows are committed, so the write must not fail
            logger.warning(
                "cannot remove the old versions of %s; a later write tries again: %s",
                self,
                redact_error(error),
            )

    def _hooks_for(self, number: int) -> PostCommitHookProperties | None:
        """Return deltalake's post-commit hooks for table version ``number``, or None to use its defaults."""
        if self._keep_history_s is not None:
            # With ``keep_history``, turn off deltalake's automatic checkpoints. A checkpoint can drop the log
            # entries that a vacuum needs to find old files, so ``maintain`` writes the checkpoints itself,
            # after its vacuum.
            return NO_HOOKS
        # By default, deltalake lists its whole transaction log after every commit, to delete expired entries.
        # That is slow, so allow the cleanup only once every UPKEEP_INTERVAL_VERSIONS commits.
        is_cleanup_due = (number + 1) % UPKEEP_INTERVAL_VERSIONS == 0
        return None if is_cleanup_due else PostCommitHookProperties(cleanup_expired_logs=False)

    def add_columns(self, schema: pa.Schema) -> None:
        """Add the columns of ``schema`` that the table lacks, creating the table if necessary.

        Raises:
            ConfigError: The table cannot have such columns.
            ConnectionLost: The store does not respond.
        """

        def attempt() -> None:
            table = self._find()
            try:
                table = table or self._create(schema)
                if fields := additional_fields(schema, arrow_schema(table)):
                    table.alter.add_columns(Schema.from_arrow(pa.schema(fields)).fields)
            except (OSError, CommitFailedError, RaftlogError) as error:
                # deltalake raises the class of a conflict for a feature that it lacks, such as row tracking.
                if _UNSUPPORTED_FEATURES in str(error):
                    raise ConfigError(
                        f"deltalake cannot write to {self}: {redact_error(error)}",
                        hint="write to a table without these features",
                    ) from None
                raise  # Let the caller retry: the store failed, or another writer committed first.
            except Exception as error:  # noqa: BLE001 - deltalake has no class for what it refuses
                raise ConfigError(
                    f"cannot write the rows: {self} cannot have the columns of these rows "
                    f"({_format_columns(schema)}), because Delta rejected the schema: {redact_error(error)}",
                    hint="cast or rename them: in Delta, column names are case-insensitive, there are no "
                    "time-of-day or duration types, and a column's type cannot change",
                ) from None

        self._with_retries(attempt, f"add columns to {self}", COMMIT_TIMEOUT_S)

    def _create(self, schema: pa.Schema) -> DeltaTable:
        """Create the table for rows with this schema. If another writer has just created it, return that
        table.
        """
        assert self._creation is not None
        columns = self._creation.columns(schema)
        partition_by = list(self._creation.partition_by)
        for name in partition_by:
            # An entry of partition_by= is either a column, whose transform is "identity", or a function of a
            # column.
            _, transform = partition_field(name)
            if name not in columns.names and transform != "identity":
                raise ConfigError(
                    f"cannot create {self}: partition_by= has the transform {name!r}, but Delta tables can "
                    "be partitioned only by columns",
                    hint="compute the value as a column in a transformation, and name that column",
                )
        check_partitioning(partition_by, columns)
        return DeltaTable.create(
            self.uri, columns, "ignore", partition_by, storage_options=self.storage_options
        )


def _format_columns(schema: pa.Schema) -> str:
    return ", ".join(f"{field.name}: {field.type}" for field in schema)


def arrow_schema(table: DeltaTable) -> pa.Schema:
    """Return the table's schema as an Arrow schema."""
    return pa.schema(table.schema().to_arrow())


def _commit(
    table: DeltaTable, written: Written, properties: CommitProperties, hooks: PostCommitHookProperties | None
) -> None:
    """Commit the table's next version, by merging the changes or appending the files."""
    before = table.version()
    if written.changes is not None:
        _merge(table, written.changes, properties, hooks)
    # A merge that changes nothing creates no version, but its offsets must still be committed.
    if table.version() == before:
        columns = table.metadata().partition_columns
        table.create_write_transaction(
            list(written.files),
            "append",
            table.schema(),
            columns,
            commit_properties=properties,
            post_commithook_properties=hooks,
        )


def _merge(
    table: DeltaTable, changes: Changes, properties: CommitProperties, hooks: PostCommitHookProperties | None
) -> None:
    """Apply upserts and deletes to the table in one Delta merge.

    Each source row gets an extra column with its action: _UPSERT, _DELETE or _INSERT. The last is for a key
    of which earlier appends have left several rows in the table. An upsert would update all of those rows and
    keep the duplicates. Such a key therefore gets two source rows: a _DELETE that removes the old rows, and
    an _INSERT that never matches, so that the new row is inserted once.
    """
    columns = pa.schema([field.with_nullable(True) for field in arrow_schema(table)])
    key = changes.deleted.column_names
    same_key = " AND ".join(f"old.{name} = new.{name}" for name in map(_quote_identifier, key))

    duplicated_keys = _doubled_keys(table, changes.rows.select(key))
    # ``rows_without_keys`` returns the indices of the rows whose key is not duplicated.
    has_duplicates = np.ones(len(changes.rows), bool)
    has_duplicates[rows_without_keys(changes.rows, duplicated_keys).to_numpy()] = False
    deleted = pa.concat_tables([changes.deleted, duplicated_keys.cast(changes.deleted.schema)])

    parts = []
    actions = (np.where(has_duplicates, _INSERT, _UPSERT), np.full(len(deleted), _DELETE))
    for rows, action in zip((changes.rows, deleted), actions, strict=True):
        whole = with_columns(rows, columns, columns.names).select(columns.names).cast(columns)
        parts.append(whole.append_column(_ACTION, pa.array(action, pa.int8())))
    if len(duplicated_keys):
        same_key += f" AND new.{_ACTION} != {_INSERT}"

    names = [_quote_identifier(name) for name in columns.names]
    values = {name: f"new.{name}" for name in names}
    (
        table.merge(
            pa.concat_tables(parts),
            same_key,
            "new",
            "old",
            streamed_exec=False,
            commit_properties=properties,
            post_commithook_properties=hooks,
        )
        .when_matched_delete(f"new.{_ACTION} = {_DELETE}")
        .when_matched_update(values)
        .when_not_matched_insert(values, f"new.{_ACTION} != {_DELETE}")
        .execute()
    )


def _doubled_keys(table: DeltaTable, keys: pa.Table) -> pa.Table:
    """Return those of the keys for which the table has more than one row."""
    names = ", ".join(map(_quote_identifier, keys.column_names))
    return _query(table, keys, keys.schema, f"GROUP BY {names} HAVING count(*) > 1")


def _read_rows(table: DeltaTable, keys: pa.Table, columns: Sequence[str]) -> pa.Table:
    stored = arrow_schema(table)
    return _query(table, keys, pa.schema(stored.field(name).with_nullable(True) for name in columns))


def _query(table: DeltaTable, keys: pa.Table, columns: pa.Schema, grouping: str = "") -> pa.Table:
    """Select columns of the rows that have one of the keys. Unlike pyarrow, SQL applies deletion vectors."""
    parts = [columns.empty_table()]
    if not len(keys):
        return parts[0]
    conditions = [
        f"{_quote_identifier(name)} BETWEEN {_literal(low)} AND {_literal(high)}"
        for name, (low, high) in key_ranges(keys).items()
        if not isinstance(low, bytes)
    ]
    names = ", ".join(map(_quote_identifier, columns.names))
    query = f"SELECT {names} FROM stored WHERE {' AND '.join(conditions) or 'true'} {grouping}"
    for batch in QueryBuilder().register("stored", table).execute(query):
        parts.append(rows_with_keys(pa.table(pa.record_batch(batch)).cast(columns), keys))
    return pa.concat_tables(parts)


def _literal(value: int | str) -> str:
    return str(value) if isinstance(value, int) else f"arrow_cast(X'{value.encode().hex()}', 'Utf8')"


def _quote_identifier(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def _positions_in(table: DeltaTable, step: Step) -> Positions:
    offsets = {place: stored_version(table, _app_id(step, place)) for place in step.ends}
    return Positions({place: offset for place, offset in offsets.items() if offset is not None}, step.topics)


def _history(table: DeltaTable) -> Iterator[dict[str, Any]]:
    """Yield the commits in the table's log, newest first.

    They are loaded in growing batches, because most callers need only the first.
    """
    count = 1
    below = table.version() + 1
    while True:
        commits = list(table.history(count))
        for commit in commits:
            if commit["version"] < below:
                below = commit["version"]
                yield commit
        if len(commits) < count:
            return
        count *= 8


def _app_id(step: Step, place: Place) -> str:
    return f"raftlog:{step.pipeline}:{place.topic_id}:{place.partition}"


def _pipeline_app_id(step: Step) -> str:
    return f"raftlog-commit:{step.pipeline}"


def _has_write_id(table: DeltaTable, first: int, mark: str) -> bool:
    """Return whether any commit from version ``first`` onwards carries the write id ``mark``."""
    commits = takewhile(lambda commit: commit["version"] >= first, _history(table))
    return any(commit.get(WRITE_ID_KEY) == mark for commit in commits)
