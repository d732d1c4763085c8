"""Recovers the replicas in a broker's directory from the journal (WAL), segments and snapshots.

This package imports the lower storage layers ``journal``, ``replica_log``, ``segments`` and ``manifest``.
Start reading at ``replicas``. ``start_checks`` has the reasons to reject a directory. Only
``rewrite_unsynced`` changes log data, and ``lost_writes`` updates the manifest.
"""
