"""The journal: the write-ahead log (WAL) that all replicas of a broker share.

The journal is a sequence of files. A *journal position* is a byte position in their concatenated records, so
it keeps growing from one file to the next. A *frame* is the encoded form of one log entry.

From the rest of storage, this package imports only the lower layers ``replica_log``, ``segments`` and
``disk``. Start reading at ``format`` (the records), then ``journal`` (group commit), and then ``scan`` and
``replay`` (reading the journal at startup).
"""
