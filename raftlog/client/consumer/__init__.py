"""The consumer's core: fetching, positions, group membership, rebalances and commits.

The user-facing classes are in ``sync_consumer``, ``aio_consumer``, ``sync_table`` and ``aio_table``.

Start reading at ``core``, which returns records to the user, and ``assignment``, which explains positions and
what happens when a call is interrupted. ``assigned_partition`` and ``fetcher`` fetch the records, and
``group_membership`` and ``rebalance`` decide which partitions they come from. ``actions`` explains how the
two interfaces share code that has to wait. ``table_follower`` keeps the newest value of each key for
``log.table``. ``read_ends`` decides where a bounded read ends, and ``bounded_read`` whether it is complete.
``stopping`` decides whether ``auto_commit`` may commit the last records when a consumer is closed.
``prefetch_budget`` decides how much the fetcher requests for each partition. ``sent_offsets`` decides whether
a transaction may commit the consumer's positions, and ``missing_records`` explains to a reader that its next
records are gone.

Brokers return records as *frames*. A frame is one encoded Raft log entry, which holds a record batch or a
command.
"""
