"""The controller decides which brokers hold which replicas, and when brokers start, join, drain and are
removed.

All decisions are pure functions. Start reading at ``reconcile.py``, which decides what to do next.
``balance.py`` plans which replicas should move, and ``topic_spread.py`` helps it to spread each topic evenly.
``room.py`` says how much each disk may receive, and ``sizing.py`` how many brokers the cluster needs.
``controller.py`` is the loop that observes the cluster (through ``observer.py`` and ``work_tracker.py``),
decides and acts. One iteration of that loop is a *reconcile pass*. ``sampling.py`` turns the observations
into metrics and log events.
"""
