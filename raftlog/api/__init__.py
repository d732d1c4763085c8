"""The API, which combines the client, the queues and the processor in one object, ``raftlog.Log``.

Start reading at the ``log`` module, which defines that class. Its methods check their arguments, and delegate
the work to lower-level packages. ``aio_log`` is its asyncio counterpart. ``connect`` implements
``raftlog.connect``, and ``extension`` lists the internals that raftlog's integrations may use. These modules
may import ``restoring``, ``processing``, ``queues``, ``client`` and the basic packages beneath them. They
import ``raftlog.actors`` only inside the functions that need it, so that the API works without Ray.

``lifecycle`` implements ``raftlog.start`` and ``shutdown``. It is above ``raftlog.actors``, because the
actors that it starts use a Log themselves. ``functions`` is above that, and has the signatures of all
top-level functions.
"""
