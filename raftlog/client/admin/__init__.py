"""Administration of topics, consumer groups, transactions and users, and cluster health checks.

Start reading at ``topics``, whose async methods ``raftlog.aio.Log`` inherits. The blocking methods of
``raftlog.Log`` are generated from the async ones (see ``sync_methods``). ``descriptions`` defines the results
of the ``describe_*`` methods, and ``health`` uses them to decide whether a cluster is healthy.

A *cut* is a consistent snapshot of the whole cluster in the archive (an object store).
"""
