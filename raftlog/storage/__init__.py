"""Durable storage for one broker's replicas: a shared journal (the write-ahead log), and segment files for
each replica.

All replicas of a broker append to one journal, so a single fdatasync serves them all (*group commit*).
Committed entries are later copied from memory to segment files in the background, which is called *flushing*.
contributing/FORMAT.md, section "On disk", describes every byte.

Terms used in this package:

- A *frame* is the encoded form of one log entry. It contains its own CRC and that of the previous frame.
- A *granule* is a run of consecutive frames that one item of a sparse index points to.
- A *volume* is an immutable file of older records, produced by compaction or kept in the archive.
- A log's *tail* is its newest entries, which are in memory. A *torn tail* is an incomplete write at the end
  of the journal.
- An *amnesiac* replica may have lost entries that it acknowledged, and does not vote until it has caught up.
  A replica is *in doubt* (``doubtful``) if it cannot prove that its newest writes are complete.

Within the package, each layer imports only from the layers below it::

    scrubber                      checks all files in the background
    store, verify, offline        the broker's entry point; tools that read a stopped broker's directory
    flusher, repair/              flush committed entries to segments; repair damaged files from peers
    recovery/                     rebuilds the replicas from files when a broker starts
    journal/                      group commit, journal files, replay
    replica_log                   one replica's log: newest entries in memory, the rest in segments
    log_tail, snapshot_file       entries in memory; files with state machine snapshots
    volumes/                      immutable files with the older records of compacted topics; compaction
    segments/                     segment files, their sparse indexes, and their reader
    identity, manifest, disk_space, config, checked_file, read_turns
    real_disk, system_calls, background_process, removal, disk, disk_watchdog, unreadable

Start reading at :mod:`raftlog.storage.disk` (the interface to the file system), then
:mod:`raftlog.storage.store`, :mod:`raftlog.storage.replica_log` and :mod:`raftlog.storage.journal.journal`.
"""
