"""The broker, which runs replicas of many Raft groups and serves clients and other brokers. It needs no Ray.

Begin with ``replication/replica.py``, which drives one Raft node. Then read ``broker.py``, which wires the
parts of a broker together. Each entry in this table imports only from the entries below it:

================= ==========================================================================================
``start.py``      starts a broker on its data directory
``metrics/``      the broker's metrics
``requests/``     the handlers of all requests
``broker.py``     creates, starts and stops the parts of one broker
``hosting/``      decides which replicas run on this broker
``coordinators/`` the coordinators of consumer groups and transactions
``bootstrap/``    initialises data directories: bootstrap and joining
``metadata/``     the replica of the metadata group, and changes to the cluster metadata
``partitions/``   the replicas of partitions that hold records, retention and compaction
``queues/``       the delivery of tasks to workers; in the same layer as ``partitions/``
``replication/``  one replica of a Raft group, and the services that all replicas of a broker share
``tuning/``       settings of the broker's process
================= ==========================================================================================

``archiving/`` writes to the archive, and ``recovery/`` deals with damaged and lost data. Both have
subpackages that belong to several layers.

The packages below ``broker.py`` never import it. Instead, each declares in its ``host.py`` what it needs from
the broker.

Three terms come from the stored data. A *cut* is a snapshot of the whole cluster in the archive, a *tail* is
an archived log file, and a *volume* is a compacted or remote segment file.
"""
