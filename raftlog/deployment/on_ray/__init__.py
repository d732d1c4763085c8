"""Connects deployments to Ray. No other part of ``raftlog.deployment`` imports Ray.

``supervisor_host.py`` runs the supervisor in its actor, and ``supervisor_client.py`` calls that actor for
users. ``program_link.py`` carries the reports of a deployed program to it. ``ray_jobs.py`` runs the programs
through Ray's Jobs API, with the help of the ``job_*.py`` modules.
"""
