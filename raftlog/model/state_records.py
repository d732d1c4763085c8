"""The parts of a pipeline's state that code outside the workers needs. ``processing/stored_state/layout.py``
has the whole format.
"""

from typing import Final

PROGRESS_KEY: Final = b"p"
NO_STATE: Final = "function without state"
"""The identity that a pipeline stores if it has event time but no keyed state."""
MOVE_PREFIX: Final = "raftlog: moving "
"""The start of the metadata of a stage's offsets, while its state is being moved to more partitions."""
REPLAY_EFFECTS: Final = (
    "processing records again writes their results again: a table that appends then has them twice, and one "
    "that upserts replaces its rows; if the table appends, or if the keys, the windows or a filter have "
    "changed, rebuild it from a new output topic"
)
"""The warning about side effects that is appended to every message which suggests rewinding a pipeline."""
