"""The states of a transactional producer, and the transitions between them.

::

    NEW ----------> READY ---------> OPEN ---------> COMMITTING ---> READY
       InitTransactions  begin          | commit          |  |
                           ^            |                 |  +--> IN_DOUBT: commit again
                           |            | something       |       (its outcome is unknown)
                           |            | failed          | it was aborted
                           |            v                 |
                           |          FAILED <------------+
                           |            | abort           |
                           +-------- ABORTING <-- OPEN    +--> DEAD: fenced, or the id is gone
                                                               (reachable from any state)

If an idle producer fails to abort an unused transaction, it goes from READY to FAILED, and back when it tries
again.
"""

import enum
from collections.abc import Mapping
from typing import Final


class State(enum.Enum):
    """The state of a transactional producer. Each value completes the phrase "the producer ..." in error
    messages.
    """

    NEW = "is not initialised"
    READY = "has no transaction open"
    OPEN = "has a transaction open"
    FAILED = "has a transaction that has to be aborted"
    COMMITTING = "is committing its transaction"
    IN_DOUBT = "does not know the outcome of its commit"
    ABORTING = "is aborting its transaction"
    DEAD = "cannot be used any more"


TRANSITIONS: Final[Mapping[State, frozenset[State]]] = {
    State.NEW: frozenset({State.READY, State.DEAD}),
    State.READY: frozenset({State.OPEN, State.FAILED, State.DEAD}),
    State.OPEN: frozenset({State.COMMITTING, State.ABORTING, State.FAILED, State.DEAD}),
    State.FAILED: frozenset({State.ABORTING, State.READY, State.DEAD}),
    State.COMMITTING: frozenset({State.READY, State.FAILED, State.IN_DOUBT, State.DEAD}),
    State.IN_DOUBT: frozenset({State.COMMITTING, State.DEAD}),
    State.ABORTING: frozenset({State.READY, State.FAILED, State.DEAD}),
    State.DEAD: frozenset(),
}
