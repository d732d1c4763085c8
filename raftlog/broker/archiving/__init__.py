"""The broker's side of the archive, whose format and object stores are in :mod:`raftlog.archive`.

The archive holds *volumes* (immutable files of older records), *cuts* (consistent snapshots of the whole
cluster) and *tails* (the newest log entries at the time of a cut). The subpackages belong to different layers
of the broker:

- ``access``: reading and writing the archive's objects. Every other part of the broker may import it.
- ``volumes``: copying a partition's volumes to the archive, and keeping them there.
- ``cuts``: writing cuts while the cluster runs, and when it stops.

``broker.recovery.from_archive`` decides what happens to the archive at a start, and restores a cluster.
"""
