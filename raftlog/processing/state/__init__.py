"""Keyed state and event time for ``log.process``. docs/contributing/PROCESSING.md explains the design.

These modules do no I/O. ``layout`` and ``values`` define what is stored, ``store`` holds a partition's state
entries and timers, and ``partition`` adds the partition's inputs, each with the ``clock`` that advances its
watermark. A ``step`` applies one batch of records and timers to the partitions by calling an ``operator``,
which is the user's ``function``, a window or a join. When a call fails, a ``rehearsal`` tries the later
records on a scratch copy of the state, to rule out an outage.

The step knows no kind of window or join. ``window_operators`` has the windows, ``window_blocks`` their bytes,
and ``named_windows`` and ``panes`` those with the ``aggregates`` of ``raftlog.agg``. Their shortcuts are
``folding`` and ``updating``, which add records, and ``closing``.

These modules do I/O. ``topic`` loads and checks the state, and ``source`` follows the group's rebalances and
commits the steps.
"""
