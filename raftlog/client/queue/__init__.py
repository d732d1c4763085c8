"""Queues of tasks: workers, the outcomes of tasks, and results.

Begin with ``core``, which belongs to one event loop and joins the others: ``worker`` takes tasks for each
``taker``, ``reports`` says that they begin, ``outcomes`` how they ended, ``results`` finds what they
returned. ``blocking`` and ``aio_queue`` are what users have. Their ``work`` is in ``work_threads`` and
``work_aio``, which share ``running``. ``task_admin`` and ``dead_letter_admin`` are for those who look after a
queue; ``looking`` reads for both. Brokers give the tasks out (``raftlog/broker/partitions/deliveries.py``).
"""
