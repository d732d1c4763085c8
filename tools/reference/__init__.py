"""Writes docs/reference/ from the source, and the figures of the other pages from the constants.

``python -m tools.reference`` does both, and ``tests/manual/test_reference.py`` fails until it has. Begin with
``pages.py``: each page has a module. ``figures.py`` says how a page names a constant.
"""
