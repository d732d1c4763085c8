"""What ``queue.work`` and ``log.process`` have in common: calling the user's code, and handling its failures.

Start reading at ``runner``, which makes every call of the user's function. ``retry_later`` lets that function
postpone a record, and ``counted_retries`` computes the backoff after a failure. ``dead_letters`` builds the
copy of a record that keeps failing, and ``retries`` names the topics through which such a copy returns.
``work`` defines outputs, and the arguments and counters of a processor's workers.

In a deployed program, each loop looks up its topics (``topic_lookup``), and then waits at the ``gate`` until
the deployment supervisor lets it run. ``protocol`` defines the messages between the two.

This package may import the rest of ``client`` and the foundations, but neither ``queues`` nor ``processing``.
"""
