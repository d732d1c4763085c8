"""Small helpers that any package may import. From the rest of raftlog, they import only
``raftlog.errors``.
"""
