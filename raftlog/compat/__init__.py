"""Deprecation warnings."""
