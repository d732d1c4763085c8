"""The sources from which ``log.process`` takes its records. Their interface is in ``source_protocol``.

Start reading at ``task_source``, whose ``source_for`` chooses a worker's source. ``partition_source`` reads a
group's partitions. ``task_source`` reads a queue, and ``task_results`` stores the results of its tasks. The
source for keyed state is ``raftlog.processing.stateful_stage.source``.

``retrying_source`` and ``state_retries`` mix retried dead letters into the records of another source. They
read these dead letters through ``retry_topics``. ``order_change`` carries a group's position over when its
``order`` changes.

This package may import ``queues``, ``client``, the foundations, and all of ``processing`` except ``workers``.
"""
