"""The archive: a folder in an object store or on a shared file system that preserves a cluster's data if its
disks are lost.

An archive holds three main kinds of objects:

- A *volume* is an immutable file with older records of one partition, named by its content.
- A *tail* is a file of Raft log entries. It holds snapshots and recent log entries of many Raft groups. The
  part of a tail that belongs to one group is a *piece*, and a *frame* is the encoded form of one log entry.
- A *cut* is a snapshot of the whole cluster. It lists the tails from which a cluster can be restored.

This package may import ``raftlog.errors``, ``raftlog.record`` and ``raftlog.storage``. Start reading at
:mod:`raftlog.archive.bucket`, the interface to the store. ``open_bucket`` picks the implementation for a URL,
and ``store_check`` tests whether a store is suitable for an archive.
"""
