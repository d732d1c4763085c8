"""Inspects Ray's nodes, and the data folders on them.

Start reading at ``node_inventory.py``, which lists the nodes and runs the tasks of ``node_folders.py`` on
them. ``data_dirs.py`` and ``start_records.py`` record on each node where a cluster keeps its data, and how it
was last started.
"""
