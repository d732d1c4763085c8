"""The client library: connections, producers, consumers, administration and runs.

The core is asynchronous and runs on one event loop. It reaches the outside world only through the ``Runtime``
that it is given (network, wall clock, random numbers), so tests can run it in virtual time. Two interfaces
are built on the core: the blocking one (``raftlog.api``), whose handles share one I/O thread per process,
and ``raftlog.aio``, which runs on the user's own loop. A *handle* is an object that a ``Log`` creates, such
as a producer or a consumer. Each package has its blocking handles in ``sync_*.py``, and its asyncio handles
in ``aio_*.py``.

Each package imports only from those to its right::

    runs, work > admin > producer > consumer > cluster

``raftlog.queues`` and ``raftlog.processing`` build on this package, which never imports them.
``raftlog.actors`` is imported only inside the functions that need it, so the client works without Ray.

Start reading at ``cluster``. Then follow a record through ``producer`` to the brokers, and back through
``consumer``.
"""
