"""Bugs that are planted on purpose, to prove that the simulator finds them. Start with ``catalogue``."""
