"""Starts, finds, restarts and stops a cluster.

Start reading at ``launch.py``, which runs in the program that starts a cluster, and at ``discovery.py``,
which finds a running one. ``cluster_host.py`` runs in the metadata actor. It bootstraps or recovers the
cluster by the plan of ``cluster_plan.py``, and runs the controller. ``autostart.py`` and
``rolling_restart.py`` implement ``raftlog autostart`` and ``raftlog restart``.
"""
