"""The replicated state machines: each computes a state from the committed entries of a Raft group.

A state machine has ``apply(entry)``, ``copy()``, ``snapshot()`` and ``restore()``, and depends on nothing but
its entries: not on a clock (an entry has the leader's time), nor on configuration outside the log. Replicas
that apply the same entries, with or without a snapshot in between, have equal states.

Begin with ``partition.py`` (a topic's partition: offsets, producers, open transactions) and ``producers.py``
(the rules of idempotent producers). ``aborted.py`` has the aborted transactions that readers skip,
``transactions.py`` the transactional ids, ``groups.py`` consumer groups and their offsets, ``metadata.py``
brokers, topics and the assignment of replicas, ``schedules.py`` repeating tasks, ``command.py`` the encoding
of commands.
"""
