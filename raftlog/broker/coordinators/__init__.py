"""The coordinators of consumer groups (KIP-848) and of transactions (KIP-98, KIP-890).

A group or transactional id hashes to a partition of ``__groups`` or ``__transactions``, and the leader of
that partition is its coordinator. Decisions are pure functions of the replicated state, the request and the
time. They are made against the *staged* state, which includes the leader's uncommitted entries. Things expire
by *log time*, the replicated clock that each log entry carries.

Begin with ``group_coordinator.py`` and ``transaction_coordinator.py``, whose docstrings have charts of the
protocols. ``heartbeat_steps.py``, ``group_offsets.py`` and ``assignors.py`` hold the remaining decisions
about groups, and ``heartbeat_queue.py`` collects the heartbeats that are decided together.
``coordinator_replica.py``, ``group_replica.py`` and ``transaction_replica.py`` log the decisions and respond
to the requests. ``mixed_groups.py`` explains how a group switches protocols. ``transaction_markers.py`` sends
markers to a transaction's partitions, and ``transaction_outcomes.py`` asks coordinators how transactions
ended.
"""
