"""Detects records that no replica has any more, and lets a partition continue without them.

Start with ``other_copies.py``, which decides when records count as lost. ``loss_reports.py`` records the
losses in the metadata, where they wait for a user's consent. The other modules are components of a
partition's replica.
"""
