"""Judges a run: ``invariants`` watches every event, and ``checker`` examines what the clients saw."""
