"""Implements ``raftlog.joins``. Start with ``operators``, which says which records form pairs, and when.

``chunks`` stores the buffered records. ``runs`` joins many records with less work than one call for each.
"""
