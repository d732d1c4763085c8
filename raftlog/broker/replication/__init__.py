"""One replica of a Raft group, and what all replicas of a broker share.

Begin with ``replica.py``: it drives a ``RawNode`` and a state machine (``state_machine.py``). Its parts
change the group's configuration (``reconfiguration.py``), send and install snapshots
(``snapshot_transfer.py``), and give way when the disk is in trouble (``disk_health.py``). ``restore.py``
brings the state machine back after a restart. ``host.py`` says what they need of the broker.

``scheduler.py`` processes all marked replicas together. ``liveness.py`` ticks those that are awake, and
exchanges heartbeats between brokers. ``peers.py`` keeps the connections to other brokers,
``contacts.py`` says to which ones, and ``gossip.py`` how news reach the rest.
``leader_table.py`` knows who leads what, and ``leader_router.py`` sends requests there.

Of the rest of ``broker`` it imports only ``archiving``.
"""
