"""Lifecycle runs: a sequence of ordinary administrative steps, with running clients and occasional faults.

A guarantee may hold for each step alone, yet break in a sequence, such as a drain followed by a full restart,
a topic's deletion followed by its recreation, or a restore followed by new records. One such run is called a
*life*. ``profile`` chooses the steps from a seed, and ``run`` performs them in order. After each step, all
topics are read and checked.

- ``site`` holds the current cluster, and stops, starts and restores it with the product's own logic.
- ``steps``, ``archive_steps`` and ``restores`` contain the operator's actions, as the manual describes them.
- ``maintenance`` contains what platforms do to nodes: SIGTERM, drains, and restarts one at a time.
- ``trouble`` injects faults during the steps.
- ``programs`` contains the clients. ``ledger`` records what was acknowledged to them and must therefore
  exist.
- ``archive_watch`` inspects and damages the archive directly.

To add a step, write a method of ``Steps``, ``ArchiveSteps`` or ``Restores``, list it in the ``possible``
method of that class, and give it a weight in ``profile``.
"""
