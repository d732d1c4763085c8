"""Runs: programs of several steps, of which a restarted one does only those that are left.

Each run has a topic of its own (``topics``), so permissions for topics say whose results they are, and
retention removes them. A finished step's result is a record there (``records``). It is written in a
transaction of the run, so whoever opens the run again shuts out the program that had it before.

Begin with ``core``, which reads and writes. ``blocking`` and ``aio_run`` call the steps. ``shared_topic``
reads where earlier releases kept results.
"""

from typing import Final

RETENTION_MS: Final = 30 * 24 * 60 * 60 * 1000
"""How long the results of a run stay after its last use, unless it says otherwise."""
