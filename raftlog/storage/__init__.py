"""Durable storage of one broker's replicas: a shared journal (the write-ahead log), and segment files per
replica.

All replicas of a broker append to one journal, so one fdatasync serves them all (*group commit*). Committed
entries are copied from memory to segment files in the background. docs/contributing/FORMAT.md, section
"On disk", describes every byte.

Inside the package, imports run downwards only::

    store, verify, offline        what a broker opens; what reads a directory without its broker
    flusher, repair/              committed entries to segments; damaged files from peers' bytes
    recovery/                     replicas from files, when a broker starts
    journal/                      group commit, journal files, replay
    replica_log                   one replica's log: newest entries in memory, the rest in segments
    log_tail, snapshot_file       entries in memory; files with state machine snapshots
    volumes/                      immutable files with the older records of compacted topics; compaction
    segments/                     segment files, their sparse indexes, reading them
    identity, manifest, disk_space, config, checked_file
    real_disk, system_calls, background_process, removal, disk

Begin reading at :mod:`raftlog.storage.disk` (the interface to the file system), then
:mod:`raftlog.storage.store`, :mod:`raftlog.storage.replica_log` and :mod:`raftlog.storage.journal.journal`.
"""
