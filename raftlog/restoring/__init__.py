"""Brings one topic or one pipeline back from a *point*, a snapshot of the cluster that its archive keeps.

Start reading at ``topic.py`` or ``pipeline.py``. Each makes a plan, and then carries it out with the steps of
``copies.py``::

    mark the point -> create closed topics -> copy records, commit offsets -> open the topics -> unmark

The client stores nothing. The metadata says which topics are incomplete and which cut they come from, and
the end of a partition says how far its copy has come. A repeated call therefore continues the work.

This package may import ``processing`` (for the layout of keyed state), ``queues``, ``client``, ``archive``
and the foundations.
"""
