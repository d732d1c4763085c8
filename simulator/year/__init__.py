"""A simulated year: one cluster and its clients run for 364 days, with raftlog's default expiry times.

Run it with ``python -m simulator.year --seed 1``. It finds what short runs cannot: clients that die or give
wrong results after they were idle or away, and data structures that grow with the cluster's age.

Simulating every second would take weeks. The year therefore consists of *visits*, each of which runs the
cluster for some seconds. Between two visits all clocks leap, as if every process had been suspended. In a
visit, the clients get new input, an incident may begin or end, and then these things must hold:

- Every result that is due has arrived, and no other (``results``).
- No client has ended by itself (``site``).
- ``health`` reports nothing, except what an incident or a workload explains (``run``).

Every four weeks, ``census`` counts the sizes of everything in memory, on the disks and in the archive.
``growth`` requires that each size levels off, and lists the exceptions. ``limits`` makes raftlog's caches
small enough for that. ``calendar`` draws the visits from the seed, and ``run`` performs them.

To extend the year:

- **Add clients** as a subclass of ``Workload`` in ``workloads``, and list it in ``workloads.catalogue``.
  Another mode of ``log.process`` needs only a line in ``workloads.processors``.
- **Add an incident** as a generator in ``incidents``. An incident that concerns only one workload, such as
  an outage of the service that it calls, belongs in that workload's ``incidents`` method.
- **Allow a size to grow** in ``growth.MAY_GROW``, with the reason.
- **Add a planted bug** to ``simulator.planted.bugs_year``.
"""
