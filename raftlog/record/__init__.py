"""Records, record batches and log frames: their encoding, validation, compression and partitioning.

A *frame* is the stored form of one Raft log entry: a header followed by a record batch or a command.

Brokers pass batches on as opaque bytes. This package imports only raftlog's errors, utilities and serdes,
and uses no asyncio, ray or clock. Start reading with ``batch`` (the header of Kafka's RecordBatch v2, and
what a broker checks). Continue with ``codec`` (records to batches and back; only for clients, because
importing it loads aiokafka's compiled codec), ``control`` (transaction markers), ``frame`` (the log entry
around a batch), ``types`` (what users see) and ``partitioner``. ``rows`` encodes many records at once, and
the ``arrow_*`` modules and ``columns`` do the same for Arrow and numpy. ``fields`` reads
fields of a record's value by name, and ``encoding`` converts keys and values that are not bytes.
"""
