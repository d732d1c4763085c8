"""The core that ``raftlog.Producer`` and ``raftlog.aio.Producer`` share: batching, produce requests,
idempotence and transactions.

The core runs on the client's event loop. Only ``send`` and ``send_batch`` run on the caller's thread.

Start reading at ``core`` (what ``send`` does), then follow a record through ``accumulator`` (batching),
``sender`` (sending and retrying), ``inflight_window`` (idempotence) and ``delivery`` (the result).
A send that has to wait continues in ``waiting_sends``, in the order that ``waiting_line`` decides.
``transaction_lifecycle`` begins and ends a program's transactions, also after an interruption.
``transaction_manager`` runs them, with ``enlistments`` and ``transaction_inputs``, and with ``gate`` for the
calls that belong to them. ``log.once`` is in ``once_manager``. The user-facing classes are in
``sync_producer`` and ``aio_producer``.

A batch is *resolved* once it has been acknowledged or has failed permanently.
"""
