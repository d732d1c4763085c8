"""Runs ``make test-all`` and ``make release-check`` in pieces, so that they can be interrupted and resumed.

- ``__main__`` is the command-line entry point.
- ``dependencies`` says which files each piece depends on.
- ``pieces`` lists the pieces. Each is a ``make`` command that can also be run by hand.
- ``pytest_parts`` is a pytest plugin that splits tests into parts of similar duration.
- ``results`` stores the outcome of each piece, together with a digest of the files that it depends on.
- ``runner`` runs the pieces that have not passed yet, and prints the summary.
"""
