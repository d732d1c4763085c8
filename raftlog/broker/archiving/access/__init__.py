"""Gives a broker access to the objects in the archive. Start with ``archive``."""
