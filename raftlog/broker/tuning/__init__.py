"""Tunes a broker's process: garbage collection, memory allocation and the limit on open files."""
