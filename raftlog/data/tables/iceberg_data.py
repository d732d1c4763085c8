"""Writes and reads the data files of an Iceberg table, using pyiceberg's internal building blocks.

pyiceberg's own functions turn a null list or map into an empty one if its items are structs, and have no
option to prevent that.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any
from uuid import uuid4

import numpy as np
import pyarrow as pa
from pyiceberg.io import pyarrow as arrow
from pyiceberg.io.fileformat import FileFormatFactory
from pyiceberg.manifest import DataFile, DataFileContent, FileFormat
from pyiceberg.schema import sanitize_column_names, visit_with_partner
from pyiceberg.table import TableProperties
from pyiceberg.table.locations import load_location_provider
from pyiceberg.typedef import Record
from pyiceberg.utils.concurrent import ExecutorFactory

from raftlog.schemas.far_times import far_times

if TYPE_CHECKING:
    from pyiceberg.io import FileIO
    from pyiceberg.partitioning import PartitionKey
    from pyiceberg.schema import Schema
    from pyiceberg.table import FileScanTask, Table
    from pyiceberg.table.metadata import TableMetadata


class _Projection(arrow.ArrowProjectionVisitor):
    """Projects rows onto an Iceberg schema by field id, preserving null lists and maps."""

    def list(self, list_type: Any, list_array: Any, value_array: Any) -> Any:
        return _with_nulls(super().list(list_type, list_array, value_array), list_array)

    def map(self, map_type: Any, map_array: Any, key_result: Any, value_result: Any) -> Any:
        return _with_nulls(super().map(map_type, map_array, key_result, value_result), map_array)


def _with_nulls(made: pa.Array | None, given: pa.Array | None) -> pa.Array | None:
    if given is None or made is None or made.null_count == given.null_count:
        return made
    return made.take(pa.array(np.arange(len(given)), mask=given.is_null().to_numpy(zero_copy_only=False)))


def _project_batch(batch: pa.RecordBatch, given: Schema, wanted: Schema, **options: Any) -> pa.Table:
    projection = _Projection(given, downcast_ns_timestamp_to_us=True, **options)
    rows = visit_with_partner(wanted, batch, projection, arrow.ArrowAccessor(given))
    return pa.Table.from_batches([pa.RecordBatch.from_struct_array(rows)])


def write_data_files(rows: pa.Table, metadata: TableMetadata, io: FileIO) -> list[DataFile]:
    """Write rows that match the table's schema to new data files, split by partition and by target file
    size.
    """
    schema = metadata.schema()
    properties = metadata.properties
    # Drop the field metadata, because any field ids in it belong to another table.
    named = pa.schema(field.remove_metadata() for field in rows.schema)
    given = arrow.pyarrow_to_schema(named, schema.name_mapping)
    # Data files have escaped column names, such as ``a_x20b`` for ``a b``.
    stored = sanitize_column_names(schema)

    file_format = FileFormat(properties.get(TableProperties.WRITE_FILE_FORMAT, "parquet"))
    model = FileFormatFactory.get(file_format)
    locations = load_location_provider(metadata.location, properties)

    def write(portion: tuple[PartitionKey | None, list[pa.RecordBatch]]) -> DataFile:
        """Write one data file, given its partition key (None if the table has no partitions) and its rows."""
        key, batches = portion
        path = locations.new_data_location(f"{uuid4()}.{model.file_extension()}", key)
        output = io.new_output(path)
        parts = [
            _project_batch(batch, given, stored, include_field_ids=True, format_model=model)
            for batch in batches
        ]
        file_rows = pa.concat_tables(parts)
        with model.create_writer(output, stored, _without_far_bounds(properties, file_rows)) as writer:
            writer.write(file_rows)

        return DataFile.from_args(
            content=DataFileContent.DATA,
            file_path=path,
            file_format=file_format,
            partition=Record() if key is None else key.partition,
            file_size_in_bytes=len(output),
            spec_id=metadata.default_spec_id,
            **writer.result().to_serialized_dict(),
        )

    if not len(rows):
        return []
    return list(ExecutorFactory.get_or_create().map(write, _split_rows_into_files(rows, metadata)))


def _without_far_bounds(properties: dict[str, str], rows: pa.Table) -> dict[str, str]:
    """Return the properties for one file, in which columns with a time outside the years 1 to 9999 get no
    bounds. pyiceberg converts bounds to Python's times, which would fail. Nested fields never have bounds.
    """
    properties = dict(properties)
    for name, column in zip(rows.column_names, rows.columns, strict=True):
        setting = f"{TableProperties.METRICS_MODE_COLUMN_CONF_PREFIX}.{name}"
        mode = properties.get(setting) or properties.get(TableProperties.DEFAULT_WRITE_METRICS_MODE, "")
        if mode.strip().lower() != "none" and far_times(column) is not None:
            properties[setting] = "counts"
    return properties


def _split_rows_into_files(
    rows: pa.Table, metadata: TableMetadata
) -> Iterator[tuple[PartitionKey | None, list[pa.RecordBatch]]]:
    """Yield the partition key and the rows of each file to write."""
    size = metadata.properties.get(
        TableProperties.WRITE_TARGET_FILE_SIZE_BYTES, TableProperties.WRITE_TARGET_FILE_SIZE_BYTES_DEFAULT
    )
    partitions: list[tuple[PartitionKey | None, pa.Table]] = [(None, rows)]
    if not metadata.spec().is_unpartitioned():
        determined = arrow._determine_partitions(metadata.spec(), metadata.schema(), rows)
        partitions = [(partition.partition_key, partition.arrow_table_partition) for partition in determined]
    for key, partition_rows in partitions:
        for batches in arrow.bin_pack_arrow_table(partition_rows, int(size)):
            yield key, batches


def read_data_file(table: Table, task: FileScanTask, schema: Schema) -> pa.Table:
    """Read the columns in ``schema`` from a data file, skipping the rows that its delete files remove."""
    with table.io.new_input(task.file.file_path).open() as file:
        fragment = arrow._get_file_format(task.file.file_format).make_fragment(file)
        stored = arrow.pyarrow_to_schema(
            fragment.physical_schema, table.name_mapping(), downcast_ns_timestamp_to_us=True
        )
        wanted = {field.field_id for field in schema.fields}
        rows = fragment.to_table(columns=[field.name for field in stored.fields if field.field_id in wanted])

    # A file may omit a column whose value is given by its partition.
    constants = arrow._get_column_projection_values(
        task.file, schema, table.schema(), table.specs().get(task.file.spec_id), stored.field_ids
    )
    parts = [
        _project_batch(
            batch, stored, schema, projected_missing_fields=constants, allow_timestamp_tz_mismatch=True
        )
        for batch in rows.to_batches()
    ]
    rows = pa.concat_tables(parts, promote_options="permissive") if parts else schema.as_arrow().empty_table()

    # A delete file lists the positions of the deleted rows in this data file.
    if deleted := arrow._read_all_delete_files(table.io, [task]).get(task.file.file_path):
        deleted_rows = np.concatenate([*map(np.asarray, deleted)])
        return rows.take(np.setdiff1d(np.arange(len(rows)), deleted_rows))
    return rows
