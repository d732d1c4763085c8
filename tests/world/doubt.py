"""Marks events as *doubtful* if the loss of all disks may have undone them, because they had not reached the
archive yet. The checkers of :mod:`tests.published` do not require doubtful events to survive.

The world records each loss as a ``lost`` event, whose field ``saved`` is the time up to which everything was
in the archive.
"""

from collections.abc import Iterable, Iterator

from tests.published.history import Event

TELLING = frozenset({"acknowledged", "committed", "read", "positions", "position committed", "wrote", "kept"})
"""The kinds of event that make a claim about the contents of the log."""


def mark(events: Iterable[Event], losses: Iterable[Event]) -> Iterator[Event]:
    """Yield the events, with ``doubtful`` set on those that a total loss may have undone."""
    spans = [(loss["saved"], loss["t"]) for loss in losses]
    for event in events:
        is_doubtful = event["kind"] in TELLING and any(saved < event["t"] <= at for saved, at in spans)
        yield {**event, "doubtful": True} if is_doubtful else event
