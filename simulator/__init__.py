"""Deterministic simulation tests: whole raftlog clusters in virtual time, with injected faults.

``python -m simulator --help`` runs them; docs/contributing/TESTING.md says what a run does and how to repeat
one that has failed. Each module's docstring says what its part is for. Begin with ``workload`` (one run) and
``swarm`` (what a seed draws). Then read

- ``loop``, ``network`` with ``transport``, and ``disk`` with ``page_cache``: the simulated world, in which
  ``sim_cluster`` runs brokers;
- ``nemesis`` with ``leaders``, ``disks`` and ``clocks``: the faults, and how many of them
  the log has to survive at once (``damage_map`` for damaged files);
- ``invariants``, ``ownership``, ``transaction_ends`` and ``expiry``: what has to hold after every event, as
  ``observed_state`` knows it;
- ``history`` and ``checker``: what clients did and were told, and what must not be in that;
- ``pipeline``, ``offset_committers``, ``compacted_topic``, ``queue_workers`` and ``kafka``: further
  clients;
- ``last_voters``, ``late_duplicates``, ``restricted_client`` and ``reassignments``: further trouble;
- ``bucket``, ``archive`` and ``next_cluster``: archives, and the clusters that go on from them;
  ``total_loss`` and ``whole_cuts``: clusters that are lost at once;
- ``life``: clusters that are scaled, stopped, started, restored and upgraded, one step after another;
- ``catalogue`` and ``planting``: bugs that are planted, and the seeds that find them.

To add

- **a fault**: write a method of ``Nemesis``, ``LeaderFaults`` or ``DiskFaults``. Register it by name in
  ``_faults`` or ``faults`` if it affects one broker, else in ``_possible``, and give it a weight in
  ``swarm``. If it makes a broker unavailable, its name also belongs into ``_ONE_UNAVAILABLE``. Use
  ``self.random`` only. If it loses data for good, it calls ``mark_lost``; if the damage can be repaired, it
  asks ``DamageMap.may_damage`` first.
- **a step of administration**: see ``life``.
- **an invariant**: write a check in ``InvariantChecker`` that raises ``Violation("name: …")``. Then plant a
  bug that only this check finds.
- **a planted bug**: write a ``Mutation``, which is a piece of source and its replacement, into one of the
  ``catalogue`` modules. A rare bug also names the faults and settings that reveal it. It is an error if the
  piece is not in the source any more, or if the seed that finds the bug fails without it, too.
  ``python -m simulator --mutations --only NAME --keep`` looks for that seed and keeps it.
- **a regression test**: write it into ``tests/simulation/test_regressions.py``, with a ``Profile`` that has
  only the faults that it needs.
"""
