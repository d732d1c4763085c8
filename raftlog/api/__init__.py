"""The blocking API, which combines the client, the queues and the processor in one object, ``raftlog.Log``.

Start reading at the ``log`` module, which defines that class. Its methods check their arguments, and delegate
the work to lower-level packages. ``raftlog/aio.py`` is its asyncio counterpart. The ``connect`` module
implements ``raftlog.start``, ``connect`` and ``shutdown``, and ``extension`` lists the internals that
raftlog's integrations may use.

This package may import ``restoring``, ``processing``, ``queues``, ``client`` and the basic packages beneath
them. It imports ``raftlog.actors`` only inside the functions that need it, so that the API works without Ray.
"""
