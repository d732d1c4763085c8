"""The sources from which ``log.process`` takes its records. ``raftlog.processing.source`` is their interface.

Start reading at ``task_source``, whose ``source_for`` chooses a worker's source. ``partition_source`` reads a
group's partitions. ``task_source`` reads a queue, and ``task_results`` stores the results of its tasks. The
source for keyed state is ``raftlog.processing.stateful.source``.

``retrying_source`` and ``state_retries`` mix retried dead letters into the records of another source. They
read these dead letters through ``retry_topics``. ``order_change`` carries a group's position over when its
``order`` changes.

This package may import the rest of ``processing``, as well as ``queues``, ``client`` and the foundations.
"""
