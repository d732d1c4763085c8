"""Commits data files to Iceberg tables, together with the offsets up to which their rows were read.

``iceberg_positions.py`` describes where the offsets are stored.

Each row is written exactly once, because a commit succeeds only if the newest snapshot is still the one whose
offsets were checked. Among concurrent writers, or among several attempts of one writer whose responses were
lost or late, only one succeeds. The others reload the table and check the offsets again.

Since version 0.12, pyiceberg retries rejected commits by itself. It would not check the offsets again, and it
deletes the manifests of attempts that it considers failed, although a delayed attempt may still succeed. Each
attempt is therefore a separate transaction, and the catalog's errors are hidden from pyiceberg.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias, TypeVar

import pyarrow as pa

from raftlog.data.tables.attempts import ATTEMPTS, COMMIT_TIMEOUT_S, LOAD_TIMEOUT_S, Attempts, GaveUp
from raftlog.data.tables.creation import Creation, check_partitioning, partition_field
from raftlog.data.tables.durability import check_durable
from raftlog.data.tables.fitting import additional_fields
from raftlog.data.tables.positions import Positions, Step
from raftlog.errors import ConfigError, TransactionAborted
from raftlog.schemas.table_rules import TableRules
from raftlog.util.visible import redact_error

try:
    from pyiceberg import exceptions
    from pyiceberg.catalog import Catalog, load_catalog
    from pyiceberg.expressions import AlwaysTrue
    from pyiceberg.io.pyarrow import UnsupportedPyArrowTypeException
    from pyiceberg.schema import sanitize_column_names
    from pyiceberg.table.update.snapshot import UpdateSnapshot

    from raftlog.data.tables.iceberg_expiry import expire_snapshots
    from raftlog.data.tables.iceberg_names import compared_name, warn_of_case_collisions
    from raftlog.data.tables.iceberg_positions import MAIN, OffsetStore, head_of
    from raftlog.data.tables.iceberg_removal import Removal, read_rows
except ImportError as error:
    raise ConfigError(
        f"Iceberg tables need pyiceberg (importing it failed: {error}): pip install 'raftlog[data,tables]'"
    ) from error

if TYPE_CHECKING:
    from pyiceberg.manifest import DataFile
    from pyiceberg.table import Table, Transaction
    from pyiceberg.table.metadata import TableMetadata
    from pyiceberg.table.snapshots import Snapshot

T = TypeVar("T")

logger = logging.getLogger("raftlog.data")

AnyCatalog: TypeAlias = Catalog | Mapping[str, Any] | str | None
"""A catalog, its properties, or its name in pyiceberg's configuration."""

METADATA_CLEANUP_PROPERTIES: Final = {
    "write.metadata.delete-after-commit.enabled": "true",
    "commit.manifest-merge.enabled": "true",
}
"""Default table properties that make Iceberg delete old metadata files and merge small manifests. A value
that the table already has takes precedence.

Without them the metadata keeps growing, because every commit writes a metadata file that lists all snapshots
so far, and a list of all manifests. Merging manifests is the default in Iceberg's Java library, but not in
pyiceberg.
"""
LONG_HISTORY_SNAPSHOTS: Final = 2000
"""raftlog warns about an Iceberg table with more snapshots than this, because every write copies the list of
snapshots many times.
"""
PERMANENT_ERRORS: Final = (
    exceptions.BadRequestError,
    exceptions.ForbiddenError,
    exceptions.NoSuchTableError,
    exceptions.NotInstalledError,
    exceptions.OAuthError,
    exceptions.ResolveError,
    exceptions.UnauthorizedError,
    exceptions.ValidationError,
    exceptions.ValidationException,
    ArithmeticError,
    AttributeError,
    LookupError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""Permanent errors, which are not retried."""


class _CatalogError(Exception):
    """Wraps an error from the catalog, so that pyiceberg does not recognize it and retry the commit."""

    def __init__(self, error: Exception) -> None:
        super().__init__(str(error))
        self.error = error


class _NoRetryCatalog:
    """A catalog proxy that wraps commit errors, so that pyiceberg makes only one attempt per commit."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog

    def __getattr__(self, name: str) -> Any:
        return getattr(self._catalog, name)

    def commit_table(self, *arguments: Any) -> Any:
        try:
            return self._catalog.commit_table(*arguments)
        except Exception as error:
            raise _CatalogError(error) from error


@dataclass(frozen=True, slots=True)
class Written:
    """Data files that have been written but not yet committed to the table."""

    files: Sequence[DataFile]
    metadata: TableMetadata
    """The table's metadata at the time when the files were written."""
    removal: Removal | None = None
    """For a write with ``key=``, the existing rows that the commit replaces or deletes."""


class IcebergTable:
    """Loads an Iceberg table from its catalog and commits to it.

    Args:
        name: The table's name including its namespace, such as "shop.orders".
        catalog: The catalog that holds the table.
        attempts: Retries failed calls to the catalog.
        branch: The branch to commit to.
        creation: How to create the table if it does not exist.
        keep_history_s: The age at which a write expires snapshots, or None to keep all of them.

    Attributes:
        has_long_history: Whether :meth:`positions` has found so many snapshots that writes are slow.
    """

    rules = TableRules(
        partitions_by_nan=False,
        widenings=((pa.int32(), pa.int64()), (pa.float32(), pa.float64())),
        omits_empty_siblings=True,
        stored_name=compared_name,
        has_dotted_paths=True,
    )

    def __init__(
        self,
        name: str,
        catalog: AnyCatalog = None,
        attempts: Attempts = ATTEMPTS,
        branch: str = MAIN,
        creation: Creation | None = None,
        keep_history_s: float | None = None,
    ) -> None:
        if not isinstance(branch, str) or not branch:
            raise ConfigError(
                f"branch must be a non-empty string that names an Iceberg branch, got {branch!r}"
            )
        self.name = name
        self.branch = branch
        self._catalog = _catalog_of(catalog)
        check_durable("catalog", self._catalog.properties.get("uri"))
        # Some Iceberg catalogs use the "warehouse" property for a name instead of a location, so check it
        # only if it is a URL.
        if "://" in str(warehouse := self._catalog.properties.get("warehouse")):
            check_durable("warehouse", warehouse)
        self._attempts = attempts
        self._creation = creation
        self._keep_history_s = keep_history_s
        self.has_long_history = False

    def __str__(self) -> str:
        return f"table {self.name}" if self.branch == MAIN else f"branch {self.branch} of table {self.name}"

    def load(self) -> Table:
        """Load the current version of the table.

        Raises:
            ConfigError: The table does not exist, or cannot be written.
            ConnectionLost: The catalog does not respond.
        """
        return self._with_retries(self._load, f"load {self}", LOAD_TIMEOUT_S)

    def find(self) -> Table | None:
        """Load the table as :meth:`load` does, but return None if it has yet to be created."""
        return self._with_retries(self._find, f"load {self}", LOAD_TIMEOUT_S)

    def _with_retries(self, attempt: Callable[[], T], what: str, seconds: float) -> T:
        try:
            return self._attempts.repeat(attempt, what, seconds, PERMANENT_ERRORS)
        except GaveUp as gave_up:
            raise gave_up.unreachable_error(self, "catalog") from gave_up

    def _load(self) -> Table:
        if (table := self._find()) is None:
            raise TransactionAborted(
                f"{self} was dropped while its rows were being written", hint="run the pipeline again"
            )
        return table

    def _find(self) -> Table | None:
        """Load the table, and check that raftlog can write to it. Return None if it does not exist, but the
        write may create it.
        """
        try:
            table = self._catalog.load_table(self.name)
        except (exceptions.NoSuchTableError, exceptions.NoSuchNamespaceError) as error:
            if self._creation is not None:
                return None
            raise ConfigError(
                f"there is no {self}: pass create=True, or create it with "
                f"catalog.create_table({self.name!r}, schema=…)"
            ) from error

        check_durable("table", table.location())
        if table.format_version > 2:
            raise ConfigError(
                f"cannot write the rows: {self} has format version {table.format_version}, but pyiceberg "
                "writes only versions 1 and 2"
            )
        if (ref := table.metadata.refs.get(self.branch)) is not None and ref.snapshot_ref_type != "branch":
            raise ConfigError(
                f"{self.branch!r} is a tag of table {self.name}, not a branch: rows can only be written "
                "to a branch"
            )
        warn_of_case_collisions(self.name, table.schema())
        return table

    def positions(self, step: Step) -> Positions:
        """Return the offsets up to which the table already contains a consumer group's input. ``step``
        describes the pending write, and names the group. See :meth:`OffsetStore.positions`.
        """

        def attempt() -> Positions:
            table = self._find()
            self.has_long_history = table is not None and len(table.snapshots()) > LONG_HISTORY_SNAPSHOTS
            return Positions() if table is None else self._offset_store(step).positions(table)

        return self._with_retries(attempt, f"load {self}", LOAD_TIMEOUT_S)

    def read_rows(self, keys: pa.Table, columns: Sequence[str]) -> pa.Table:
        """Return some columns, including the key, of the table's rows that have one of the keys."""

        def attempt() -> pa.Table:
            table = self._load()
            return read_rows(table, head_of(table.metadata, self.branch), keys, columns)

        return self._with_retries(attempt, f"read {self}", LOAD_TIMEOUT_S)

    def append(self, written: Written, step: Step | None) -> None:
        """Add files to the table in one snapshot.

        Args:
            written: The files to add. There may be none.
            step: The offset ranges of the rows, which must start at the table's stored offsets. With None,
                the rows belong to no pipeline and no offsets are stored.

        Raises:
            StaleOffsets: The table's offsets differ from where the rows start.
            TransactionAborted: The table was dropped, recreated or changed incompatibly after the files were
                written.
            CommitInDoubt: For minutes, the catalog gave no clear response, so the outcome is unknown.
            Busy: For minutes, every attempt lost the race to another writer.
        """
        tried_snapshot_ids: list[int] = []
        in_doubt = False

        def attempt() -> None:
            nonlocal in_doubt
            table = self._load()
            # An earlier attempt may have committed although its response was lost.
            if self._was_any_attempt_committed(table.metadata, tried_snapshot_ids, step):
                return None
            self._check_table_unchanged(table.metadata, written)

            positions = None
            # Check the offsets in every attempt, because another writer may have advanced them.
            if step is not None:
                stored = self._offset_store(step).positions(table)
                step.check(stored, str(self), in_doubt)
                positions = (self._offset_store(step), step.after(stored))

            # ``_commit`` wraps the catalog's errors, so that pyiceberg does not recognize them and retry by
            # itself. Unwrap the error here, to decide whether the commit may have taken effect.
            try:
                return self._commit(table, written, positions, tried_snapshot_ids)
            except _CatalogError as unanswered:
                error = unanswered.error

            is_permanent = isinstance(error, PERMANENT_ERRORS)
            if is_permanent and self._was_any_attempt_committed(
                self._load().metadata, tried_snapshot_ids, step
            ):
                return None  # The commit succeeded although the catalog reported an error.
            # After any other error, such as a timeout, the commit may still take effect.
            is_definite = is_permanent or isinstance(error, exceptions.CommitFailedException)
            in_doubt = in_doubt or not is_definite
            raise error

        try:
            self._attempts.repeat(attempt, f"commit to {self}", COMMIT_TIMEOUT_S, PERMANENT_ERRORS)
        except GaveUp as gave_up:
            raise gave_up.commit_error(self, "table", "catalog", in_doubt) from gave_up
        if self._keep_history_s is not None:
            self._expire_snapshots(self._keep_history_s)

    def _expire_snapshots(self, keep_s: float) -> None:
        try:
            expire_snapshots(self._load(), self.branch, int(1000 * (time.time() - keep_s)))
        except Exception as error:  # noqa: BLE001 - the rows are committed, so the write must not fail
            is_race = isinstance(error, exceptions.CommitFailedException)
            logger.log(
                logging.INFO if is_race else logging.WARNING,
                "cannot remove the old snapshots of %s; a later write tries again: %s",
                self,
                redact_error(error),
            )

    def _offset_store(self, step: Step) -> OffsetStore:
        return OffsetStore(step.pipeline, self.branch, str(self))

    def _was_any_attempt_committed(
        self, metadata: TableMetadata, tried: Sequence[int], step: Step | None
    ) -> bool:
        """Return whether any of the ``tried`` snapshots was committed, even if it has expired since."""
        if any(metadata.snapshot_by_id(snapshot_id) is not None for snapshot_id in tried):
            return True
        return step is not None and self._offset_store(step).newest(metadata) in tried

    def _commit(
        self,
        table: Table,
        written: Written,
        positions: tuple[OffsetStore, Positions] | None,
        tried: list[int],
    ) -> None:
        """Commit a snapshot, provided that no other was committed since ``table`` was loaded.

        ``positions`` has the pipeline's new offsets and the object that stores them, or is None if there is
        no pipeline. The snapshot's id is appended to ``tried`` before the commit is sent. Errors from the
        catalog are raised as ``_CatalogError``.
        """
        head = self._prepare_branch(table)
        # An upsert or delete replaces the data files that contain its keys with copies that lack those rows.
        removed, added = ([], []) if written.removal is None else written.removal.files(table, head)

        # Keep pyiceberg from retrying the commit, because it would not check the offsets again.
        table.catalog = _NoRetryCatalog(table.catalog)  # type: ignore[assignment]
        txn = table.transaction()
        summary: dict[str, str] = {}
        if positions is not None:
            store, offsets = positions
            summary = store.summary(offsets)
        _set_missing_cleanup_properties(txn, table)

        update = txn.update_snapshot(snapshot_properties=summary, branch=self.branch)
        with _merging_overwrite(update) if removed else update.merge_append() as snapshot:
            if removed:
                # This call does not delete all rows. The predicate only selects the manifests in which
                # pyiceberg searches for the files to remove.
                snapshot.delete_by_predicate(AlwaysTrue())
            for file in removed:
                snapshot.delete_data_file(file)
            for file in (*written.files, *added):
                snapshot.append_data_file(file)

        tried.append(snapshot.snapshot_id)
        if positions is not None:
            # Also store the offsets in a table property, because the snapshot may expire.
            store.store_in_properties(txn, table.io, snapshot.snapshot_id, offsets)
        txn.commit_transaction()

    def _prepare_branch(self, table: Table) -> Snapshot | None:
        """Create the branch if it does not exist, and return its newest snapshot."""
        # pyiceberg supports branches only once the table has a snapshot, so commit an empty one first.
        if self.branch != MAIN and not table.metadata.snapshots:
            with table.transaction() as first:
                first.update_snapshot().fast_append().commit()

        head = head_of(table.metadata, self.branch)
        # Create the branch explicitly, because pyiceberg would start it empty instead of from the main
        # branch.
        if head is not None and self.branch not in table.metadata.refs:
            table.manage_snapshots().create_branch(head.snapshot_id, self.branch).commit()
        return head

    def _check_table_unchanged(self, metadata: TableMetadata, written: Written) -> None:
        """Raise TransactionAborted if the table changed in a way that invalidates the written files.

        Data files refer to columns and partition specs by ids, which are valid only in the table that they
        were written for.
        """
        written_for = written.metadata
        is_same_table = metadata.table_uuid == written_for.table_uuid
        has_same_partitioning = metadata.default_spec_id == written_for.default_spec_id
        has_all_columns = set(written_for.schema().field_ids) <= set(metadata.schema().field_ids)
        if not (is_same_table and has_same_partitioning and has_all_columns):
            raise TransactionAborted(
                f"{self} changed while its rows were being written (it was recreated, was repartitioned "
                "or lost columns): nothing was committed",
                hint="run the pipeline again",
            )

    def add_columns(self, schema: pa.Schema) -> None:
        """Add the columns of ``schema`` that the table lacks, creating the table if necessary.

        Raises:
            ConfigError: The table cannot have such columns.
            ConnectionLost: The catalog does not respond.
        """

        def attempt() -> None:
            table = self._find()
            if table is None:
                assert self._creation is not None
                _create(self._catalog, self.name, self._creation.columns(schema), self._creation.partition_by)
                table = self._load()
            # The result has the columns to add or to widen. Iceberg can widen integer columns too.
            if fields := additional_fields(schema, table.schema().as_arrow(), widens_integers=True):
                with table.transaction() as txn:
                    try:
                        txn.update_schema().union_by_name(pa.schema(fields), table.format_version).commit()
                        _check_names(txn.table_metadata)
                    except Exception as error:
                        raise ConfigError(
                            f"cannot write the rows: {self} cannot have the columns of these rows, "
                            f"because Iceberg rejected the schema change: {error}"
                        ) from error

        self._with_retries(attempt, f"add columns to {self}", COMMIT_TIMEOUT_S)


def _set_missing_cleanup_properties(txn: Transaction, table: Table) -> None:
    """Add the properties that limit the table's metadata files, unless the table has its own values."""
    missing_defaults = {
        name: value for name, value in METADATA_CLEANUP_PROPERTIES.items() if name not in table.properties
    }
    if missing_defaults:
        txn.set_properties(missing_defaults)


def _merging_overwrite(update: UpdateSnapshot) -> Any:
    """Return a pyiceberg overwrite operation that merges small manifests, as an append does.

    By itself, pyiceberg never merges manifests in an overwrite.
    """
    overwrite: Any = update.overwrite()
    merger: Any = update.merge_append()
    # When pyiceberg merges manifests, an entry keeps its status "added" or "deleted" only if its snapshot id
    # equals that of the merging operation. Give ``merger`` the id of the overwrite's snapshot, so that the
    # overwrite's entries keep their statuses.
    merger._snapshot_id = overwrite.snapshot_id
    overwrite._process_manifests = merger._process_manifests
    return overwrite


def _catalog_of(given: AnyCatalog) -> Catalog:
    if isinstance(given, Catalog):
        return given
    if isinstance(given, Mapping):
        properties = dict(given)
        return load_catalog(properties.pop("name", None), **properties)
    return load_catalog(given)


def _check_names(metadata: TableMetadata) -> None:
    """Raise ValueError if a column name is empty, or if names collide once escaped for data files.

    For example, ``a b`` is stored as ``a_x20b``.
    """
    sanitize_column_names(metadata.schema())


def _create(catalog: Catalog, name: str, schema: pa.Schema, partition_by: Sequence[str]) -> None:
    """Create the namespace if necessary, and then create the table and its partitioning in one commit."""
    fields = [partition_field(text) for text in partition_by]
    check_partitioning([column for column, _ in fields], schema)
    catalog.create_namespace_if_not_exists(Catalog.namespace_from(name))
    try:
        txn = catalog.create_table_transaction(name, schema, properties=dict(METADATA_CLEANUP_PROPERTIES))
        with txn.update_spec() as spec:
            for column, transform in fields:
                spec.add_field(column, transform)
        _check_names(txn.table_metadata)
    except (TypeError, ValueError, UnsupportedPyArrowTypeException) as error:
        raise ConfigError(f"cannot create table {name} for these rows: {error}") from error
    check_durable("table", txn.table_metadata.location)
    txn.commit_transaction()
