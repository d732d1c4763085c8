"""Previews of changes, which the console and the command line show before they ask for a confirmation.

Start reading at ``preview.py``. The other modules each build the previews for one kind of object.
"""
