"""The asyncio producer, consumer and table, which wrap the cores in ``client.producer`` and
``client.consumer``.

Start reading at ``producer``. Users import these classes from ``raftlog.aio``.
"""
