"""Runs the workers of ``log.process``, and implements the handles that it returns.

Start with ``process_loop``, which is one worker. ``sending`` passes its outputs to the producer, ``meter``
measures its lag, ``status_reporter`` informs the brokers, and ``gating`` connects it to a deployment.

``outcome`` is the interface of the handles. ``sync_processing`` and ``aio_processing`` run one worker in the
caller's process, and ``pipeline_handles`` combines the handles of several stages. A ``supervisor`` manages
the pool that ``raftlog.actors.workers.processors`` runs as Ray actors, with the rules in ``autoscaler`` and
``replacements``. ``registry`` remembers what this process has started.
"""
