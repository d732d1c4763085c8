"""The ``raftlog`` command, for interactive use and for shell scripts.

Nearly every command connects to a cluster, calls the public API and prints the result. ``verify`` and
``recover`` work on data directories, without a cluster. No command imports Ray directly. To keep start-up
fast, slow imports are inside the functions that need them.

Some commands use two terms from the storage layer. A *cut* is a snapshot of the whole cluster in the archive,
from which the cluster can be restored without its disks. A *timeline* is a Raft group's log since bootstrap
or since the last forced recovery.

Start reading with ``main`` (the list of commands, and error handling) and ``session`` (the connection to the
cluster, which tests replace). Then read the module of the command that you need.
"""
