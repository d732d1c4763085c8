"""A deployed program that loads the model's scores into the Delta table that its argument names."""

from __future__ import annotations

import sys

import raftlog

raftlog.connect()
for batch in raftlog.stream("scores", group="loader", schema="json", record_columns=[]):
    raftlog.write_delta(batch, sys.argv[1], create=True, commit=("loader", raftlog.offsets_of(batch)))
