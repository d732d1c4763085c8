"""Deployments: programs that raftlog stores, and keeps running as Ray jobs.

The package is not called ``deployments``, because importing it would then replace the function
``raftlog.deployments``.

- ``declaration.py`` defines what is stored about a deployment in the cluster's metadata.
- ``status.py`` defines what users see.
- ``changes.py`` applies a user's commands to a declaration, and ``decide.py`` decides what happens next. Both
  are pure functions.
- ``reconciler.py`` carries out the decisions, and ``supervisor.py`` takes users' commands. The supervisor's
  calls to Ray are in ``on_ray/``, and the class of its actor is in ``raftlog.actors``.
- ``api.py`` is the Python API.

The code that runs inside a deployed program is in ``raftlog.client.work``: ``gate.py``, and ``protocol.py``,
which defines what the program and the supervisor tell each other.

These rules keep supervisors and versions apart:

- A change names the revision that it replaces, and a job's id contains an attempt that is never reused. This
  prevents two supervisors undoing each other's work, or starting a run twice.
- A decision uses a list of jobs only if the declaration was the same before and after the listing. Only a
  listed job may pass the gate. This prevents a handover overlooking a job of the old version.
- A failed version is first stopped, and its last reports decide whether the old one returns. Without those
  reports, it stays current. This prevents old code meeting state that the new code wrote at the last moment.
- The instruction that opens the gate names the old version's missing groups. This prevents a renamed group,
  created later, reading before the supervisor has heard of it.
- Each replica has its own zip file (``deployment/on_ray/ray_jobs.py``). This prevents Ray deleting a running
  program's folder while it unpacks the same file for another job.
"""
