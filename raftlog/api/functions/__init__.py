"""The functions that ``raftlog`` exports, such as ``raftlog.start`` and ``raftlog.read_topic``.

Each function has the public signature and documentation, and imports its implementation only when it is
called. A program can therefore import and inspect all of them without loading Ray or installing an extra.

Start reading at ``cluster``. This package may import every other package except ``cli`` and ``testing``.
"""
