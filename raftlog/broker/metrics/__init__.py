"""The metrics of one broker.

Begin with ``broker_metrics.py``. ``group_lag.py`` computes the lag of consumer groups. Nothing in ``broker``
imports this package. Instead, ``actors/brokers/hosted_broker.py`` starts the sampling.
"""
