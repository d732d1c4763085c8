"""Claims the archive when a cluster starts, and restores a cluster from it. Start with ``takeover``."""
