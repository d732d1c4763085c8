"""The metrics of one broker.

Begin with ``broker_metrics.py``. ``group_lag.py`` computes the lag of consumer groups, and
``processor_metrics.py`` exports their status. Nothing in ``broker`` imports this package. Instead,
``actors/broker.py`` starts the sampling.
"""
