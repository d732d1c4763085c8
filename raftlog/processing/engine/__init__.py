"""Applies records and timers to keyed state. This package does no I/O, and knows no kind of window or join.

Start with ``operator``, the interface of the user's ``function``, of windows and of joins. A ``step`` runs
one batch through an operator, with one ``call`` for each record or timer unless the operator takes a run.
``columns`` parses the records of a run, and ``copying`` processes the runs of a ``regroup`` by fields.
``early_results`` collects the changed windows of a transaction.

``skipped_calls`` remembers the calls that have become dead letters, so that a repeated step passes over them.
"""
