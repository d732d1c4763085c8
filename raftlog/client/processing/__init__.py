"""``log.process``: consume, transform, produce and commit, in a loop.

Begin with ``process_loop``, which is the loop itself. It takes records from a ``source``, and ``transformer``
calls the function for them. ``thread_processing`` runs the loop for the blocking Log, ``aio_processing`` for
``raftlog.aio``, and ``raftlog.actors.processors`` in Ray actors.
"""
