"""The broker's side of the archive (:mod:`raftlog.archive`).

Start reading at ``archive.py``, through which a broker reads and writes volumes. ``chunks.py`` caches what
was read.

A *volume* is an immutable file with older records of a partition, and a *cut* is a snapshot of the whole
cluster in the archive.
"""
