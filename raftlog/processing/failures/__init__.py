"""Decides whether a failed call means a bad record, an outage or broken code.

Start with ``failure_policy``, which combines the ``judges``, the ``pacer`` and the ``deadline``. ``evidence``
says which successes rule out an outage, and ``suspects`` holds the records that are failing.
``failure_report`` turns the decisions into dead letters, errors and log lines. ``stateful_stage/failures.py``
applies the policy to keyed state.
"""
