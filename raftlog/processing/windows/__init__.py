"""Implements ``raftlog.windows``. Start with ``window_operators``, which adds records and closes windows.

Its shortcuts are ``updating``, which adds records, and ``closing``. The bytes of a window's entry are in
``stored_state/window_blocks.py``. ``grid`` finds the windows of a time.

``named_windows`` is the base of windows with the aggregates of ``raftlog.agg``. ``block_windows`` are the
tumbling and hopping ones, whose state is in ``pane_store``, and ``exchange`` aggregates for them in a
``regroup``. ``named_sessions`` keep their state in ``session_entries``. ``earlier_formats`` converts both.
"""
