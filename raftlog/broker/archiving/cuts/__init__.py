"""Writes cuts, which are consistent snapshots of the cluster, to the archive. Start with ``cut_maker``."""
