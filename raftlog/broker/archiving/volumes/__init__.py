"""Copies the older records of partitions to the archive, and keeps them there. Start with ``archiver``."""
