"""The segment files of a replica's log, their sparse indexes, and the damage that can be found in them.

A segment holds *frames*, the encoded form of log entries. A *granule* is the run of frames that one item of
the sparse index points to.

From the rest of storage, this package imports only ``config``, ``checked_file`` and ``disk``. Start reading
at ``segment`` (file names, the header, and a segment's state), then ``index`` and ``reader``.
``ranges`` searches and sums the segments of a whole log.
"""
