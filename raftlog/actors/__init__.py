"""Runs raftlog on Ray, in actors that host the brokers, the controller and the workers.

This package starts, places and watches processes. The rest of raftlog does the work on records, and runs
without Ray. Only this package, ``raftlog.deployment.on_ray``, ``raftlog.data`` and ``raftlog.serve`` import
ray. Start reading at ``cluster/launch.py``.

============ ===============================================================================
``cluster/`` starts, finds, restarts and stops a cluster, and implements the metadata actor
``brokers/`` starts and watches the broker actors, and runs a broker in each
``nodes/``   inspects Ray's nodes, and the data folders on them
``workers/`` runs the workers of ``log.process``
============ ===============================================================================

``metadata.py``, ``broker.py`` and ``deployment_supervisor.py`` define the classes of the three detached
actors. Do not move them or ``delegate.py``: Ray stores their module paths, and a program that looks up such
an actor may run another release.

The other modules here are shared. ``options.py`` defines where actors run and which resources they reserve.
``metrics.py`` and ``logs.py`` pass metrics and log lines to Ray. ``promises.py`` implements ``delivery.ref``.

Ray names, places and supervises processes, and gives users futures. Records pass through Ray only for clients
that use ``transport="actor"`` (see ``tunnels.py``).

Three terms come from the storage layers. A *cut* is a snapshot of the whole cluster in the archive, a *tail*
is an archived log file, and the *journal* is a broker's write-ahead log (WAL).
"""
