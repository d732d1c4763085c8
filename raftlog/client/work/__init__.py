"""What ``queue.work`` and ``log.process`` have in common: calling the user's code, and handling its failures.

Start reading at ``runner``, which makes every call of the user's function. ``failure_rule`` says what
becomes of a call that fails, and ``retry_later`` lets the function postpone a record. ``failure_streak``
measures for how long a worker's calls have only failed.
``dead_letters`` builds the dead letter for a record that is skipped, and ``retries`` names the topics
through which dead letters are retried. ``work`` defines outputs, and the arguments and counters of a
processor's workers. ``registry`` remembers which code is running in this process.

In a deployed program, each processing loop looks up its topics (``topic_lookup``), and then waits until the
deployment supervisor lets it run (``gate``). ``protocol`` defines the messages between the program and the
supervisor.

This package may import the rest of ``client`` and the basic packages beneath it, but neither ``queues`` nor
``processing``.
"""
