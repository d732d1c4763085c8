"""Initialises the data directories of a cluster, by bootstrapping a new cluster or joining a running one.
Recovering from the loss of a majority and restoring from an archive are in ``broker.recovery``.

Start reading at ``founding.py`` (bootstrapping a new cluster) and ``joining.py`` (adding a broker to a
running cluster).
"""
