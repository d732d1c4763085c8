"""Initialises the data directories of a cluster: by bootstrapping a new cluster, joining a running one,
or recovering from the loss of a majority. Restoring from an archive is in ``broker.archiving.restore``.

Start reading at ``founding.py`` (bootstrapping a new cluster) and ``joining.py`` (adding a broker to a
running cluster). ``loss_assessment.py`` and ``forced_recovery.py`` implement ``raftlog recover``, and the
first of them explains the approach.

Terms used in this package:

- A *timeline* (``history`` in some names) is a Raft group's log since bootstrap or since the last forced
  recovery. Each new timeline starts at a much higher term.
- An *offset gap* is a range of offsets that a partition skips, so that the offsets of lost records are not
  reused.
- An *amnesiac* replica may have lost writes, and does not vote until it has caught up.
"""
