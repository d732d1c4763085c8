"""Applies the rule for failed calls (``client/work/failure_rule.py``) to one worker of ``log.process``.

Start with ``failure_policy``, which remembers the failing records and says which call comes next.
``failure_report`` makes the dead letters, errors and log lines. ``calling/healing.py`` replaces a worker
whose calls only fail, and ``stateful_stage/failures.py`` applies the policy to keyed state.
"""
