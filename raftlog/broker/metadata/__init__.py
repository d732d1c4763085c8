"""A broker's view of the cluster metadata, and the operations that change the metadata.

The metadata is replicated by its own Raft group, the *metadata group*. The *image* is the metadata as this
broker has applied it. The *staged* state, which only the leader has, also includes the uncommitted entries.

Begin with ``metadata_service.py``, which manages topics, producer ids and broker registrations. The broker's
replica of the metadata group is in ``metadata_replica.py``. ``internal_topics.py`` names the topics that
store consumer groups and transactions, and ``internal_topic_creation.py`` creates them. ``placement.py``
chooses brokers for the replicas of new topics, and ``topic_rows.py`` describes topics to clients.
"""
