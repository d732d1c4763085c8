"""Volumes: immutable files of log frames, which hold what is kept of a partition's older records.

Imports what is below it in storage, ``segments`` included. Begin reading at ``volume_file`` (names and
layout), then ``compaction`` (what goes, and how that is found), ``reader`` and ``transfer`` (copies between
brokers).
"""
