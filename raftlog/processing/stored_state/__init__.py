"""The stored form of keyed state. This package does no I/O. See "Keyed state" in contributing/FORMAT.md.

Start with ``layout``, which defines the records of the state topic. ``values`` is the default encoding of a
value, and ``window_blocks`` that of a key's open windows. ``store`` holds a partition's entries in memory,
with its timers. ``rewind_marker`` keeps workers from running on a half-finished rewind.
"""
