"""Volumes: immutable files that hold the retained part of a partition's older records.

A volume consists of *frames* (encoded log entries). Its sparse index divides them into *granules*, runs of
consecutive frames that each have a checksum.

This package imports the lower storage layers, including ``segments``. Start reading at ``volume_file`` (names
and layout), then ``compaction`` (which records are removed, and how they are found), ``reader``, ``transfer``
(copying between brokers) and ``bundles`` (how the list of volumes stays short).
"""
