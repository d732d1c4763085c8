"""Generates pages of docs/reference/ from the source code, and updates the numbers that other pages quote.

``python -m tools.reference`` does both, and ``tests/manual/test_reference.py`` fails while the files are out
of date. Start reading at ``pages.py``, which lists the module that generates each page. ``figures.py``
explains how a page refers to a constant. mkdocstrings fills the API pages while the site is built, with the
help of ``docstrings.py``.
"""
