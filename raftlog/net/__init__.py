"""Connections between processes: framing, the handshake, all RPCs, and both ends of a connection.

Nothing here depends on Raft, storage or brokers. Begin reading at ``frames`` (how a byte stream is split into
messages), then ``handshake`` (authentication), ``stream`` (the code that both ends share), ``server`` and
``connection`` (the two ends). The ``rpc_*`` modules define requests and responses, based on ``rpc``, and
``catalogue`` lists them by number. ``network`` is the interface to the operating system, which tests
simulate. ``tunnel`` carries a connection inside actor calls, for clients that cannot reach a broker's port.

A *frame* is one message on a connection. A *log frame* is one encoded Raft entry. The archive RPCs also use
the words *cut* (a snapshot of the whole cluster in the archive), *tail* (an archived log file) and
*volume* (an immutable file of compacted or archived records).
"""
