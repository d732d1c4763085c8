"""Implements ``log.process``: a loop that consumes, transforms, produces and commits.

Start reading at ``process_loop``, which contains the loop itself. A source (package ``sources``) hands
records to ``calls``, which schedules the calls of the user's function. When a call fails, ``failure_policy``
decides what happens next, and uses ``evidence`` to tell a bad record from an outage. ``caller`` chooses the
thread for each call, and ``raftlog.client.work.runner`` runs the call. The loop is run by ``sync_processing``
for the blocking Log, and by ``aio_processing`` for ``raftlog.aio``. A ``supervisor`` manages several workers,
which ``raftlog.actors.processors`` runs as Ray actors. ``registry`` remembers which groups this process runs.

A program that uses ``regroup`` has several stages, each with its own loop. ``stages`` plans the stages, and
``pipeline`` combines them behind one handle. ``reshaping`` and ``internal_topics`` prepare their consumer
groups and the topics between them.

For keyed state and event time, continue with the package ``state``. The package ``mirror`` runs the same
loop for ``log.mirror``.

This package may import ``queues``, ``client`` and the foundations.
"""
