"""Keyed state and event time for ``log.process``. docs/contributing/PROCESSING.md explains the design.

Without I/O: ``layout`` and ``values`` define what is stored, ``store`` holds a partition's entries and
timers, and ``partition`` adds its inputs and its watermark. A ``step`` applies records and timers to
partitions by calling an ``operator``, which is the user's ``function``, a window or a join. When a call
fails, a ``rehearsal`` tries the later ones on a scratch copy of the state.

``named_windows`` are windows with the ``aggregates`` of ``raftlog.agg``. ``columns`` and ``folding`` are a
shortcut that adds many records to them at once, and ``closing`` is a shortcut for the timers of all windows.

With I/O: ``topic`` loads and checks the state, and ``source`` follows the group and commits the steps.
"""
