"""Manages the set of replicas that run on a broker, and the background work on them.

Begin with ``replica_manager.py``, which creates, opens and deletes replicas according to the metadata, and
lists them in the table of ``replica_table.py``. ``housekeeping.py`` lets each replica drop the data that it
no longer needs.

The other modules observe the replicas for health checks and metrics. ``dead_letter_counts.py`` counts the
dead letters in the topics that ``dead_letter_topics.py`` finds. ``group_status.py`` says whether groups make
progress, with the help of ``oldest_unread.py``. ``disk_forecast.py`` estimates when the disk will be full.

Terms used in this package:

- A *volume* is an immutable file of compacted or archived records.
- The *journal* is the broker's write-ahead log (WAL).
- A leader's *staged* state includes its uncommitted entries. It exists only while the leader is serving.
- An *amnesiac* replica may have lost entries that it had acknowledged, and does not vote.
"""
