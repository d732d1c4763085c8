"""Repairs damaged segments and snapshots with data from peers, and serves such data to peers.

A *frame* is the encoded form of one log entry. An *anchor* is an entry whose CRC is already known, so that it
can prove the frames before it correct.

This package imports the lower storage layers, including ``recovery``. Start reading at ``segments/damage``
(why data from any peer can be trusted), then ``damage_registry`` (what is damaged) and ``log_repair``. The
requests to peers are in ``raftlog.broker.recovery.repair.replica_repair``.
"""
