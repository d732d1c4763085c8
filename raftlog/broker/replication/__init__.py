"""Runs one replica of a Raft group, and provides the services that all replicas of a broker share.

Begin with ``replica.py``, which drives a ``RawNode`` and a state machine (``state_machine.py``). Its
components change the group's configuration (``reconfiguration.py``), send and install snapshots
(``snapshot_transfer.py``), and yield leadership when the disk has problems (``disk_health.py``).
``restore.py`` restores the state machine after a restart. ``host.py`` defines what they all need from the
broker.

``scheduler.py`` processes all replicas with pending work together. ``liveness.py`` ticks the replicas that
are awake, and exchanges heartbeats between brokers. ``peers.py`` maintains the connections to other brokers,
``contacts.py`` decides which brokers to stay connected to, and ``gossip.py`` spreads updates to the rest.
``leader_table.py`` records who leads each partition, and ``leader_router.py`` sends requests to those
leaders. ``stalls.py`` reports when the event loop was blocked.

Terms used in this package:

- A replica is *marked* when it has pending work and is queued in the scheduler.
- A leader's *staged* state is its applied state plus all uncommitted entries in its log.
- A *quiesced* group is idle, and has no heartbeats or timers of its own.
- An *amnesiac* replica may have lost entries that it had acknowledged, and does not vote.
- An *incarnation* is a broker's epoch, which increases with each start.
- A *cut* is a snapshot of the whole cluster in the archive, and the *journal* is the broker's WAL.

From the rest of ``broker``, this package imports only ``archiving``.
"""
