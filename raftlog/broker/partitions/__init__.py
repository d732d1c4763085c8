"""Replicas of topics' partitions.

Begin with ``partition_replica.py``, the replica of a partition that holds records. What it has in common with
the replicas of internal topics is in ``assigned_replica.py``. Its parts (``compaction.py``, ``archiving.py``,
``deliveries.py``, ``producer_admissions.py``) know only its base class, of ``record_replica.py``.
``retention.py`` decides which segments to remove, and ``thinning.py`` what goes behind unfinished tasks.
Queues begin in ``task_queues.py``, with the workers, and go on in ``deliveries.py``, with the tasks.
``scheduler.py`` puts repeating tasks, at the times that ``occurrences.py`` computes.
"""
