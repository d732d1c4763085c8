"""The broker's side of task queues: which worker holds which task, and what is delivered next.

A queue's tasks are the records of a partition, so this package and ``broker.partitions`` form one layer.
Which tasks are finished is replicated state (:mod:`raftlog.state.queues`). Everything here lives only in the
memory of the partition's leader. Start with ``task_queues``, which tracks the workers, and then read
``deliveries``, which leases tasks to them, and ``settler``, which logs the outcomes. ``queue_lifecycle``
creates, resets and deletes queues. ``scheduler`` adds repeating tasks at the times that ``occurrences``
computes.

Terms used in this package:

- A *lease* records that a worker holds a task. A worker *settles* a task by reporting how it ended.
- A task is *staged* if an open transaction will finish it.
- A *mark* is a one-way message in which a worker's thread says that it is starting or has finished a task.
"""
