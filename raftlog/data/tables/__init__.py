"""Tables as exactly-once sinks of pipelines: Iceberg, Delta Lake, and folders of Parquet files.

A table keeps, in the same commit as the rows, up to which offsets they were read (``positions.py``). Each
attempt to commit compares these positions with where the rows begin, so no row comes twice, whoever writes
and whatever fails. The pipeline's group in the log only follows, so that its lag is visible.

``writing.py`` is what all formats have in common: it lets a Dataset begin where the table stands, runs it,
and commits. Then there are two modules for each format. ``iceberg.py``, ``delta.py`` and ``parquet.py``
commit, and know nothing of Ray. ``iceberg_files.py`` and its like let Ray's tasks write the files, in the way
of ``running.py``. ``fitting.py`` casts rows to a table's columns, ``creation.py`` makes missing tables, and
``changes.py`` reads rows that replace or delete others.
"""
