"""The client programs of a run, with their final checks. Start with ``workload``."""
