"""The replicated state machines. Each computes a state from the committed entries of a Raft group.

A state machine has ``apply(entry)``, ``copy()``, ``snapshot()`` and ``restore()``. It depends only on its
entries, never on a clock or on configuration outside the log. Replicas that apply the same entries therefore
have equal states, with or without a snapshot in between. Each entry carries the *log time*, the replicated
clock by which things expire. A leader also keeps a *staged* state, a copy to which it has already applied its
uncommitted entries.

Begin with ``partition.py`` (a topic partition: offsets, producers and open transactions) and ``producers.py``
(the rules for idempotent producers). The other main modules are ``aborted.py`` (aborted transactions, which
readers skip), ``transactions.py`` (transactional ids), ``groups.py`` (consumer groups and their offsets),
``metadata.py`` (brokers, topics and replica assignments), ``schedules.py`` (repeating tasks) and
``command.py`` (the encoding of commands).

Two terms come from the stored data. A *volume* is a compacted or remote segment file, and a *cut* is a
snapshot of the whole cluster in the archive.
"""
