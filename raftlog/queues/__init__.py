"""The client side of task queues: adding tasks, receiving and settling them, and looking up their results.

A *task* is a record that one worker processes. The *worker* is the process, and a *receiver* is one of its
threads or asyncio tasks. A receiver *settles* a task by reporting how it ended: done, to be retried, or
failed permanently. A task that fails permanently is copied to a dead-letter topic.

Inside a worker, each delivery of a task is one ``Task`` object, which is in one state (``task.TaskState``)::

                   its start is                 done(), retry(), release(),
    delivered      reported                     fail(), or a transaction
    --------> FETCHED --------> STARTED ----------------------------------> SETTLED
                |  |               |                                         ^   |
                |  +---------------|-----------------------------------------+   | the leader rejects
                |  released unstarted, or ended before the report                | the outcome
                |                  |                                             v
                +------------------+------------------------------------------> LOST
                   cancelled, past its time limit, or delivered to another worker

The worker holds the lease on a SETTLED task until the leader has committed the outcome. A retried task comes
back as a new object. The leader's view of the same task is drawn in ``raftlog/broker/queues/task_table.py``.

Start reading at ``sync_queue`` or ``aio_queue``, the public handles. Both wrap a ``core``, which is bound to
one event loop and owns these parts:

- ``context`` opens the queue and holds its settings, and ``encoding`` builds the records for ``put``.
- ``fetcher`` requests tasks from the leaders, ``leased_records`` decodes them, ``worker`` hands them to each
  ``receiver``, and ``leases`` tracks them. A start is reported by the event loop (``start_reports``), or by
  the receiver's own thread (``start_marks``).
- ``settling`` receives the outcomes, and ``failures`` decides between a retry and a dead letter.
  ``outcome_records`` builds results and dead letters, and ``outcomes`` sends them to the brokers.
- ``lookup`` answers questions about single tasks, with ``results``. If the program
  has named no group, ``default_group`` checks the default. ``task_ids`` checks that an id fits its record,
  and ``successors`` links a failed task to its retry.

The ``work`` methods are implemented in ``sync_work`` and ``aio_work``, which share ``work_loop``,
``running``, ``task_function``, ``healing`` and ``until_end``.
``task_admin`` and ``dead_letter_admin`` implement the operator commands, and read tasks through ``browsing``.

This package may import ``client`` and the foundations. What it shares with ``log.process`` is in
``raftlog.client.work``, and the leader's side of a queue is in ``raftlog.broker.queues``.
"""
