"""Counters, the definitions of all metrics, and the format of log lines.

All other packages use this one, and it depends on neither Ray nor a clock. Begin reading at ``catalogue``,
which defines every metric with its kind and tags. ``counters`` holds the values that hot paths increment, and
``logs`` defines the fields and formats of log lines. Every few seconds,
``raftlog.broker.metrics.broker_metrics`` and ``raftlog.controller.sampling`` turn counters and state into
samples, which ``raftlog.actors.metrics`` passes to Ray.

In the names of metrics, the *journal* is a broker's write-ahead log (WAL), and a *cut* is a snapshot of the
whole cluster in the archive.
"""
