"""The Raft consensus core. It takes messages and the current time as input, and returns a list of things to
do.

The core does no I/O: it has no sockets, files, clocks, event loops or module-level randomness. Begin reading
at ``types`` (the vocabulary), then ``raw_node`` (the interface for the host), ``node`` (the state, and a map
of the modules above it), ``election``, ``leader`` and ``follower``. The modules ``log``, ``durability``,
``confstack``, ``progress`` and ``quorum`` can be read on their own.

Terms used in this package:

- The *host* is the code that drives a node and does its I/O. In production, that is the broker.
- A *frame* is the encoded form of a log entry, which is the same on disk and on the wire.
- An *amnesiac* replica may have lost entries that it had acknowledged. An *in-doubt* replica is an amnesiac
  replica that has lost nothing unless synced data was damaged (see ``amnesia``).
- A *quiesced* group is idle, sends no heartbeats and has no timers (see ``quiescence``).
- *Log time* is the replicated clock by which things expire (see ``log_time``).
"""
