"""Runs a stage with keyed state or event time. Start with ``source``, which runs the engine's steps.

``ownership`` loads and drops partitions as the group assigns them. ``topic`` creates and checks the
state topic, ``loading`` reads a partition of it, and ``migration`` adapts its progress to a changed
pipeline. ``advice`` builds their errors, and ``commit`` collects what a transaction writes. ``failures``
applies the failure policy, and ``table_rebuild`` repairs the table of a join. ``block_permit`` decides which
records a ``regroup`` may aggregate.

``peers`` keeps the partitions close in event time. Like ``drain``, it reads the progress of other workers.
``report``, ``expectations`` and ``key_check`` tell the user about late records, stopped watermarks and
probable mistakes.
"""
