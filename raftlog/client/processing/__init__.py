"""Implements ``log.process``: a loop that consumes, transforms, produces and commits.

Start with ``process_loop``, which contains the loop itself. It takes records from a ``source``, and
``transformer`` calls the user's function on them. The loop is run by ``sync_processing`` for the blocking
Log, by ``aio_processing`` for ``raftlog.aio``, and by ``raftlog.actors.processors`` in Ray actors.
"""
