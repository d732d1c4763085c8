"""The broker's four kinds of recovery, from the smallest damage to the largest.

================= ==========================================================================================
``repair/``       a replica is damaged, and its peers have the missing bytes
``loss/``         records are damaged on every replica, or were lost in a power failure
``forced/``       a Raft group has lost its majority for good, and an operator runs ``raftlog recover``
``from_archive/`` all disks are gone, and a new cluster is restored from the archive
================= ==========================================================================================

The last two begin a new *timeline* of each Raft group (``new_timeline.py``). Recovery from a crash needs only
the broker's own disk, and is in ``raftlog.storage``.
"""
