"""The blocking entry points, which bring the client, the queues and the processor together in one object.

Start reading at ``log``, which defines ``raftlog.Log``. Its methods check their arguments, and leave the work
to the packages below. ``raftlog/aio.py`` is its asyncio counterpart. ``connect`` implements
``raftlog.start``, ``connect`` and ``shutdown``, and ``extension`` lists the internals that the integrations
may use.

This package may import ``restoring``, ``processing``, ``queues``, ``client`` and the foundations. It imports
``raftlog.actors`` only inside the functions that need it, so that it works without Ray.
"""
