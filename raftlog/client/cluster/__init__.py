"""How a client reaches the cluster: connections to brokers, metadata, leaders, coordinators and retries.

All handles (producers, consumers and so on) of a Log share one
:class:`~raftlog.client.cluster.cluster_client.ClusterClient`. The blocking handles of a process also share
one I/O thread. ``raftlog.actors`` is imported inside functions, so that Ray stays optional.

Start reading at ``cluster_client`` (metadata and leader discovery) and ``connections``. ``inbox`` explains
how a user's thread passes work to the event loop, and why this is safe against Ctrl-C.
"""
