"""Helpers that test_every_aggregate.py shares with other tests."""

import inspect

from raftlog import agg
from raftlog.processing.aggregates.aggregates import BUILT_IN


def example_of(name):
    """Return an aggregate of the field ``x``, with 0.5 for any further argument that it requires."""
    function = getattr(agg, name)
    _, *others = inspect.signature(function).parameters.values()
    return function("x", *[0.5 for each in others if each.default is each.empty])


EVERY = {name: example_of(name) for name in BUILT_IN}
