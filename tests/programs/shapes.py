"""Draws a client program, and the events that disturb it, from a seed."""

import random
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple

BUSY_S = 5.0
"""Records arrive, and events happen, during this time."""
ORDERLY_EVENTS = ("join", "visit", "leave", "add_partitions")
"""Events after which even a program without transactions repeats nothing."""
EVENTS = (*ORDERLY_EVENTS, "join", "visit", "crash", "freeze", "stall", "cut", "kill_broker")


def one_of(*choices: Any) -> Any:
    """Declare a trait. Its default is the first choice, which is what the manual shows."""
    return field(default=choices[0], metadata={"choices": choices})


@dataclass(frozen=True)
class Shape:
    """The traits of a program. Each kind of program ignores those that do not apply to it."""

    kind: str = one_of(
        *["transactions"] * 9,
        *["orders"] * 3,
        *["queue_transactions"] * 2,
        "commit", "auto_commit", "at_most_once", "once", "queue", "process",
    )  # fmt: skip

    read: str = one_of("poll", "poll", "arrow", "iterator", "new_iterator", "until_end")
    reads: int = one_of(1, 3, 3)
    """How many reads, or tasks, go into one commit."""
    reads_inside: bool = one_of(False, True)
    """Whether the reads, or the blocks of the tasks, are inside the transaction's block."""
    offsets: str = one_of("last", "first", "after_each_read")
    skips: str = one_of("never", "never", "never", "silently", "with_commit")
    """How the program skips a poll in which its filter finds nothing."""
    had_auto_commit: bool = one_of(*[False] * 5, True, True)
    """Whether a first version of the program has run with ``auto_commit``, until an error said what to do."""
    on_revoked: str = one_of("nothing", "nothing", "finish", "drop", "drop_and_seek")
    on_assigned: str = one_of("nothing", "nothing", "seek", "position")
    recovery: str = one_of(
        "seek", "seek", "seek_by_name", "seek_each", "seek_batch", "restart", "repeat", "keep", "only_poll"
    )
    """What a consumer's loop does after an error. See ``TransactionLoop.recover``."""
    after_doubt: str = one_of("commit_again", "abort", "repeat_block", "once")
    """What a program does after an interruption or CommitInDoubt. See ``Orders``."""
    aborts: bool = one_of(False, True)
    """Whether the program sometimes raises an exception of its own inside a transaction."""
    is_interrupted: bool = one_of(False, False, True)
    """Whether timeouts, or signals for the blocking client, interrupt the program."""
    pauses: bool = one_of(False, False, False, True)
    topics: int = one_of(1, 2)
    has_markers: bool = one_of(False, True)
    """Whether transactions write the input, so that it has markers and aborted records."""
    assignor: str = one_of("uniform", "range")
    brokers: int = one_of(1, 1, 1, 1, 3)
    swallows_aborts: bool = one_of(False, False, False, True)
    """Whether the program drops its batch after an error of its own, and polls on without a seek."""

    @property
    def follows_hints(self) -> bool:
        """Whether the program must finish. The others may stop advancing, but must never be wrong."""
        if self.kind != "transactions":
            return True
        if self.aborts and self.swallows_aborts:
            return False  # Only its next transaction gets an error, and none may follow.
        if self.recovery == "restart":  # Each restart is a rebalance, which fails the other workers' batches.
            return self.has_one_poll
        return self.recovery not in ("only_poll", "seek_batch")

    @property
    def has_one_poll(self) -> bool:
        """Whether the records of each poll are committed before the next one."""
        return self.reads == 1 and self.read in ("poll", "arrow") and self.skips != "silently"

    def successor(self) -> Shape:
        """Return the manual's program for the same job, which would repeat any uncommitted work."""
        skips = "never" if self.skips == "never" else "with_commit"
        return Shape(kind=self.kind, skips=skips, topics=self.topics, brokers=self.brokers)

    def __str__(self) -> str:
        changed = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
        return " ".join(f"{name}={getattr(self, name)}" for name in changed) or "the manual's loop"


class Event(NamedTuple):
    at_s: float
    name: str


class Case(NamedTuple):
    seed: int
    shape: Shape
    events: list[Event]

    def __str__(self) -> str:
        return f"seed {self.seed}: {self.shape}; {', '.join(event.name for event in self.events)}"


def draw(seed: int, **fixed: Any) -> Case:
    """Draw a case. The keyword arguments replace traits of the program."""
    rng = random.Random(seed)
    shape = Shape(**{each.name: rng.choice(each.metadata["choices"]) for each in fields(Shape)})
    events = [Event(rng.uniform(0.3, BUSY_S), rng.choice(EVENTS)) for _ in range(rng.randint(1, 4))]
    return Case(seed, replace(shape, **fixed), sorted(events))


def parse_trait(text: str) -> tuple[str, Any]:
    """Convert ``name=value`` to a trait and one of its choices."""
    name, _, value = text.partition("=")
    choices = {each.name: each.metadata["choices"] for each in fields(Shape)}
    for choice in choices.get(name, ()):
        if str(choice) == value:
            return name, choice
    raise ValueError(f"expected a field of Shape and one of its choices, got {text!r}")
