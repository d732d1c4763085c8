"""The replicas of topic partitions, including retention, compaction, archiving and task queues.

Start with ``partition_replica.py``, the replica of a partition that holds records. ``assigned_replica.py``
contains what it shares with the replicas of internal topics. Its components (``compaction.py``,
``archiving.py``, ``deliveries.py``, ``producer_admissions.py``) depend only on its base class in
``record_replica.py``. ``retention.py`` decides which segments to delete, and ``queue_compaction.py`` removes finished
tasks that follow an unfinished one. For queues, read ``task_queues.py``, which tracks workers, and then
``deliveries.py``, which tracks tasks. ``scheduler.py`` adds repeating tasks at the times that
``occurrences.py`` computes.

Terms used in this package:

- A *volume* is an immutable file of older records, produced by compaction or stored in the archive.
- A *cut* is a snapshot of the whole cluster in the archive.
- A *frame* is the encoded form of one Raft log entry.
- The *staged* state is a leader's state including its uncommitted entries. A task is *staged* if an open
  transaction will finish it.
- *Log time*, also called leader time, is the replicated clock that timestamps log entries and decides when
  things expire.
- A *lease* records that a worker holds a task. A worker *settles* a task by reporting how it ended.
- A *mark* is a one-way message in which a worker's thread says that it is starting or has finished a task.
"""
