"""Runs a stage with keyed state or event time. Start with ``source``, which runs the engine's steps.

``ownership`` loads and drops partitions as the group assigns them. ``topic`` reads and checks the state
topic, ``advice`` builds its errors, and ``commit`` collects what a transaction writes to it. ``failures``
applies the failure policy, and ``table_rebuild`` repairs the table of a join. ``block_permit`` decides which
records a ``regroup`` may aggregate.

``peers`` keeps the partitions close in event time. Like ``drain``, it reads the progress of other workers.
``report``, ``expectations`` and ``key_check`` tell the user about late records, stopped watermarks and
probable mistakes.
"""
