"""Implements ``log.process``: a loop that consumes, transforms, produces and commits.

Start reading at ``process_loop``, which contains the loop itself. One of the ``sources`` hands records to
``calls``, which schedules the calls of the user's function as the ``failure_policy`` directs, on the
``evidence`` of other calls. ``caller`` chooses the thread for each call, and ``raftlog.client.work.runner``
runs it. The loop is run by ``sync_processing`` for the blocking Log, and by ``aio_processing`` for
``raftlog.aio``. A ``supervisor`` manages several workers, which ``raftlog.actors.processors`` runs as Ray
actors.

With ``regroup``, ``stages`` plans one such loop for each stage, and ``pipeline`` gives them one handle. Their
workers prepare the groups and topics in ``reshaping`` and ``internal_topics``.

For keyed state and event time, continue with the package ``state``. The package ``mirror`` runs the same
loop for ``log.mirror``.

This package may import ``queues``, ``client`` and the foundations.
"""
