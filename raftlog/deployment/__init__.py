"""Deployments: programs that raftlog stores, and keeps running as Ray jobs.

The package is not called ``deployments``, because importing it would then replace the function
``raftlog.deployments``.

- ``declaration.py`` defines what is stored about a deployment in the cluster's metadata.
- ``status.py`` defines what users see.
- ``changes.py`` applies a user's commands to a declaration, and ``decide.py`` decides what happens next. Both
  are pure functions.
- ``reconciler.py`` carries out the decisions, and ``supervisor.py`` takes users' commands. The supervisor's
  actor and its calls to Ray are in ``raftlog.actors``.
- ``api.py`` is the Python API.

The code that runs inside a deployed program is in ``raftlog.client.work``: ``gate.py``, and ``protocol.py``,
which defines what the program and the supervisor tell each other.
"""
