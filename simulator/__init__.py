"""Deterministic simulation tests, which run whole raftlog clusters in virtual time and inject faults.

Run ``python -m simulator --help`` for the options. README.md says what a run does, and
tests/README.md how to reproduce a failed one.

To learn the code, start with ``workloads.workload``, which performs one run,
and ``swarm``, which derives a run's configuration from its seed.

The subpackages are:

- ``environment``: the simulated event loop, network, disks and object store. Its module ``sim_cluster`` runs
  production brokers on top of them.
- ``faults``: the injected faults. ``nemesis`` chooses them, and limits them to what the log must survive.
  ``total_loss`` destroys all brokers and disks at once and restores the cluster from its archive.
- ``workloads``: programs that use raftlog's own clients (producers, consumers, groups, transactions,
  ``log.once``, compacted topics and queues), each with its final checks.
- ``kafka``: simulated Kafka clients, which share topics with raftlog's own clients.
- ``checks``: the rules that judge a run. ``invariants`` checks the brokers after every event, and ``checker``
  looks for anomalies in the history of client operations.
- ``life``: lifecycle runs, which scale, stop, start, restore and upgrade a cluster, one step after another.
- ``small_disks``: runs on small and unequal disks, which check that no copy fills one and that a full cluster
  can be freed.
- ``year``: a simulated year, which finds what expires or grows. It has its own command.
- ``planted``: bugs that are planted on purpose (mutation testing), and the seeds that find them.

At the top level, ``simulate`` implements the command, ``workers`` provides its worker processes, and ``run``
runs one seed and shrinks a failure.

To extend the simulator:

- **Add a fault** as a method of ``Nemesis``, ``LeaderFaults`` or ``DiskFaults``. Register it by name in
  ``_faults`` or ``faults`` if it affects one broker, and in ``_possible`` otherwise. Give it a weight in
  ``swarm``. If it makes a broker unavailable, also add its name to ``_ONE_UNAVAILABLE``. Take all randomness
  from ``self.random``. A fault that loses data permanently must call ``mark_lost``. A fault that causes
  repairable damage must first check ``DamageMap.may_damage``.
- **Add an administrative step** as described in ``life``.
- **Add clients or incidents to the year** as described in ``year``.
- **Add an invariant** as a check in ``InvariantChecker`` that raises ``Violation("name: …")``. Then plant a
  bug that only this check finds.
- **Add a planted bug** as a ``Mutation`` (a fragment of source code and its replacement) in
  ``planted.catalogue`` or one of the ``planted.bugs_*`` modules. For a rare bug, also list the faults and
  settings that reveal it. It is an error if the fragment is no longer in the source, or if the seed that
  finds the bug also fails without it. ``python -m simulator --mutations --only NAME --keep`` searches for
  such a seed and saves it.
- **Add a regression test** to ``tests/simulation/test_regressions.py``, with a ``Profile`` that contains only
  the faults needed to reproduce the bug.
"""
