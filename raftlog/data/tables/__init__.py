"""Tables as exactly-once sinks of pipelines: Iceberg, Delta Lake, and folders of Parquet files.

Each commit to a table stores, together with the rows, the offsets up to which they were read
(``positions.py``). These offsets are called the table's *positions*. Every commit attempt checks that the new
rows start at the stored positions, so no row is written twice, even with concurrent writers or failures. The
pipeline's consumer group only follows the table, so that its lag is visible.

``writing.py`` has the logic that all formats share: it moves a Dataset's start to the table's positions, runs
the Dataset, and commits. Each format then has two modules. ``iceberg.py``, ``delta.py`` and ``parquet.py``
commit, and do not depend on Ray. ``iceberg_files.py``, ``delta_files.py`` and ``parquet_files.py`` write the
data files in Ray tasks, with the help of ``running.py``. ``fitting.py`` casts rows to a table's schema,
and ``adapting.py`` finds columns for the awkward fields of JSON without a schema. ``creation.py`` describes
tables to create. ``changes.py`` handles upserts and deletes, with ``debezium.py`` and ``unchanged_values.py``
for Debezium's events. ``rejecting.py`` finds the rows that a table cannot take, and ``blocks.py`` sets them
aside.
"""
