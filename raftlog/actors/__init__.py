"""Runs raftlog on Ray, in actors that host the brokers, the controller and the workers.

This package starts, places and watches processes. The rest of raftlog does the work on records, and runs
without Ray. Only this package, ``raftlog.data`` and ``raftlog.serve`` import ray.

Start reading at ``launch.py``, which implements ``raftlog.start`` and ``shutdown``, and at ``discovery.py``,
which finds a running cluster for ``raftlog.connect``. ``metadata.py`` defines the named metadata actor. Its
logic is in ``cluster_host.py``, which bootstraps or recovers a cluster and runs the controller, using
``node_inventory.py`` to inspect the nodes and ``broker_processes.py`` to start brokers. ``broker.py`` defines
the broker actor, whose logic is in ``hosted_broker.py``. ``data_dirs.py`` records on each node where clusters
keep their data. ``promises.py`` implements ``delivery.ref``, and ``processors.py`` implements the workers of
``log.process``. ``options.py`` defines where actors run and which resources they reserve. ``metrics.py`` and
``logs.py`` pass metrics and log lines to Ray. ``autostart.py`` and ``rolling_restart.py`` implement ``raftlog
autostart`` and ``raftlog restart``. The ``deployment_*.py`` modules connect ``raftlog.deployment`` to Ray,
and ``ray_jobs.py`` calls Ray's Jobs API for them.

Ray names, places and supervises processes, and gives users futures. Records pass through Ray only for clients
that use ``transport="actor"`` (see ``tunnels.py``).

Three terms come from the storage layers. A *cut* is a snapshot of the whole cluster in the archive, a *tail*
is an archived log file, and the *journal* is a broker's write-ahead log (WAL).
"""
