"""Implements ``raftlog recover``. Start with ``loss_assessment.py``, which explains the approach.

Terms used in this package:

- A *timeline* (``history`` in some names) is a Raft group's log since bootstrap or since the last forced
  recovery. Each new timeline starts at a much higher term.
- An *offset gap* is a range of offsets that a partition skips, so that the offsets of lost records are not
  reused.
- An *amnesiac* replica may have lost writes, and does not vote until it has caught up.
"""
