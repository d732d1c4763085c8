"""Implements ``raftlog.agg``. Start with ``aggregates``, which has one class for each aggregate.

``aggregate_set`` combines the named aggregates of a window. ``hyperloglog`` is the sketch of
``approx_distinct``, and ``held_sets`` caches the large sets of ``distinct`` during a batch.
"""
