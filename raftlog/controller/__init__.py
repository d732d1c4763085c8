"""The controller: decides which brokers hold which replicas, and when brokers start, join, drain and are
removed.

Decisions are pure functions. Begin with ``reconcile.py``, which decides what to do next. ``balance.py`` plans
which replicas should move, and ``sizing.py`` how many brokers there are. ``controller.py`` is the loop that
observes the cluster (``observer.py``, ``agenda.py``), decides and acts, and ``sampling.py`` makes metrics and
log events of what it has observed.
"""
