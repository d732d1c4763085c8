"""Calls the user's code, and converts its arguments and results.

Start with ``calls``, which takes the next records from the ``call_queue`` when the failure policy and the
rate limit allow it. ``caller`` chooses the thread, and ``batch_call`` prepares a call with several
records. ``running_calls`` finds calls that hang, through the ``call_watch`` of each. ``call_outcomes`` passes
each result to the failure policy, and carries out its decision.

``output`` applies the serializers and converts what the function returns, and ``output_check`` finds outputs
that the log would reject. ``regroup_functions`` calls the ``key`` and ``where`` of a ``regroup``.
``yielding`` collects what generators yield, and ``sampling`` reads the records from which columns are
inferred.
"""
