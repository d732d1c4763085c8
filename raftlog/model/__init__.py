"""The definitions that clients, requests and the replicated state share. Nothing here does I/O.

A definition belongs here if packages on both sides of the network need it. Many of the structs are stored or
sent, so their fields are part of a format. This package imports only ``record`` and the packages beneath it.
Start with the module for your subject:

- Processors: ``stateful`` (the public ``State`` and ``EventTime``), ``pipeline_layout``, ``state_records``,
  ``worker_status``, ``time_field`` and ``time_status``.
- Queues: ``queue_settings``, ``task_records``, ``id_checksums``, ``schedule`` and ``runs``.
- Stored and lost data: ``volume``, ``retention_changes``, ``replica_faults``, ``consents``, ``losses`` and
  ``restores``.
- Mirrors and tables: ``mirror_notes`` and ``table_findings``.
"""
