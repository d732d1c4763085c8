"""The life of a cluster: ordinary administration, step by step, with programs that go on and faults between.

Each promise may hold when it is tried alone, and break when one step follows another: a drain, a stop of all
and a start; a deletion and a creation; a loss, a restore and the next records. A seed draws the steps
(``profile``), and ``run`` takes them one after another. After each one everything is read.

- ``site``: the cluster of the day, and how it is stopped, started and restored, as the product decides;
- ``steps``, ``archive_steps`` and ``restores``: what an operator does, as the manual says;
- ``maintenance``: what platforms do to nodes: SIGTERM, drains, and returning one at a time;
- ``trouble``: the faults meanwhile;
- ``programs``: the clients; ``ledger``: what they were told, and what must therefore be there;
- ``archive_watch``: the archive from outside.

To add a step, write a method of ``Steps``, ``ArchiveSteps`` or ``Restores``, name it in their ``possible``,
and give it a weight in ``profile``.
"""
