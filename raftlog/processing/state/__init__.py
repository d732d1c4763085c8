"""Keyed state and event time for ``log.process``. docs/contributing/PROCESSING.md explains the design.

These modules do no I/O. ``layout`` and ``values`` define what is stored, ``store`` holds a partition's state
entries and timers, and ``partition`` adds the partition's inputs, each with the ``clock`` that advances its
watermark. A ``step`` applies one batch of records and timers to the partitions by calling an ``operator``,
which is the user's ``function``, a window or a join. When a call fails, a ``rehearsal`` tries the later
records on a scratch copy of the state, to rule out an outage.

``named_windows`` are windows with the ``aggregates`` of ``raftlog.agg``. ``columns`` and ``folding`` are a
fast path that adds many records to these windows at once, and ``closing`` is a fast path for closing windows
of any kind.

These modules do I/O. ``topic`` loads and checks the state, and ``source`` follows the group's rebalances and
commits the steps.
"""
