"""The replicas of topic partitions, including retention and compaction.

Start with ``partition_replica.py``, the replica of a partition that holds records. ``assigned_replica.py``
contains what it shares with the replicas of internal topics. Its components (``compaction.py``,
``producer_admissions.py``, and those in ``broker.queues`` and ``broker.archiving.volumes``) depend only on
its base class in ``record_replica.py``. ``retention.py`` decides which segments to delete, and
``expiry.py`` proposes that. ``volume_files.py`` fetches and replaces volumes.

Terms used in this package:

- A *volume* is an immutable file of older records, produced by compaction or stored in the archive.
- A *cut* is a snapshot of the whole cluster in the archive.
- A *frame* is the encoded form of one Raft log entry.
- The *staged* state is a leader's state including its uncommitted entries.
- *Log time*, also called leader time, is the replicated clock that timestamps log entries and decides when
  things expire.
"""
