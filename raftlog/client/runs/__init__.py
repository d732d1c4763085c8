"""Runs: multi-step programs that skip their finished steps when they are restarted.

Each run has its own topic (``topics``), so topic permissions control access to its results and retention
deletes them. The result of each finished step is a record in that topic (``records``). Results are written
with the run's transactional id, so opening a run fences the program that had it open before.

Start with ``core``, which reads and writes results. ``sync_run`` and ``aio_run`` are the public handles, and
call the step functions. ``shared_topic`` migrates results from the topic that earlier releases used.
"""

from typing import Final

RETENTION_MS: Final = 30 * 24 * 60 * 60 * 1000
"""How long the step results of a run (a resumable multi-step program) are kept after its last use, by
default.
"""
