"""Implements ``raftlog.agg``. Start with ``aggregates``, which has one class for each aggregate.

``aggregate_set`` turns records into ``blocks``, which are stored and sent between stages. ``totals`` adds
blocks up, and computes the results. ``hyperloglog`` is the sketch of ``approx_distinct``.
"""
