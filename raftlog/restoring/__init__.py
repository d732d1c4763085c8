"""Restores one topic or one pipeline from a *restore point*, which is a snapshot of the cluster in its
archive.

Start reading at ``topic.py`` or ``pipeline.py``. Each makes a plan, and then carries it out with the steps of
``copies.py``:

1. Mark the restore point, which protects it from expiry.
2. Create the new topics, which clients cannot use yet.
3. Copy the records, and commit the groups' offsets.
4. Open the topics to clients, and remove the mark.

The client stores nothing. The cluster's metadata says which topics are incomplete and which restore point
they come from, and each partition's end offset says how far it has been copied. Repeating an interrupted call
therefore continues the work.

This package may import ``processing`` (for the layout of keyed state), ``queues``, ``client``, ``archive``
and the foundations.
"""
