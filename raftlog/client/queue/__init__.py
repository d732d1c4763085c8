"""The client side of task queues: receiving tasks, settling them, and looking up their results.

A *task* is a record that one worker processes. A worker *settles* a task by reporting how it ended: done, to
be retried, or failed permanently. A task that fails permanently is copied to a dead-letter topic. The
*worker* is the process, and a *receiver* is one of its threads or asyncio tasks that processes tasks.

Start with ``core``, which is bound to one event loop and connects the other modules. ``worker`` fetches tasks
for each receiver (``receiver``), ``start_reports`` tells the brokers which tasks have started, ``outcomes``
tells them how tasks ended, and ``results`` looks up what tasks returned.

``sync_queue`` and ``aio_queue`` are the public handles. Their ``work`` methods are implemented in
``sync_work`` and ``aio_work``, which share ``running``. ``task_admin`` and ``dead_letter_admin`` implement
the operator commands, and both read tasks through ``browsing``. For the broker side, see
``raftlog/broker/queues/deliveries.py``.
"""
