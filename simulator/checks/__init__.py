"""The checks that judge a run: ``invariants`` runs after every event, and ``checker`` examines what the
clients observed.
"""
