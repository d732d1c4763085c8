"""Implements ``raftlog.windows``. Start with ``window_operators``, which adds records and closes windows.

``named_windows`` are windows with the aggregates of ``raftlog.agg``, and ``panes`` are their hopping form.
``aggregate_change`` converts open windows when a program changes its aggregates. The shortcuts are
``folding`` and ``updating``, which add records, and ``closing``. The bytes of a window's entry are in
``stored_state/window_blocks.py``.
"""
