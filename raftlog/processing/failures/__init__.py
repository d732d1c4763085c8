"""Decides whether a failed call means a bad record, an outage or broken code.

Start with ``failure_policy``, whose docstring lists the rules. ``evidence`` says which successes rule out an
outage. ``failure_report`` turns the decisions into dead letters, errors and log lines.
``stateful/failures.py`` applies the policy to keyed state.
"""
