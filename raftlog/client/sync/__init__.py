"""The blocking producer, consumer and table, which wrap the cores in ``client.producer`` and
``client.consumer``.

Start reading at ``producer``.
"""
