"""Deployments: programs that raftlog stores, and keeps running as Ray jobs.

The package is not called ``deployments``, because importing it would then replace the function
``raftlog.deployments``.

- ``declaration.py`` defines what is stored about a deployment in the cluster's metadata.
- ``protocol.py`` defines what a deployed program and the supervisor tell each other.
- ``status.py`` defines what users see.
- ``changes.py`` applies a user's commands to a declaration, and ``decide.py`` decides what happens next. Both
  are pure functions.
- ``reconciler.py`` carries out the decisions, and ``supervisor.py`` takes users' commands. The supervisor's
  actor and its calls to Ray are in ``raftlog.actors``.
- ``gate.py`` runs inside deployed programs, and ``api.py`` is the Python API.
"""
