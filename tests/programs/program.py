"""The base class of the generated programs, and the job that the processes of one case share.

The programs are written once, for the asyncio client. ``stages`` also runs them with the blocking client.
"""

import random
from abc import ABC, abstractmethod
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from raftlog import errors
from tests.client.interrupts import Interrupted
from tests.programs.shapes import Shape

OUTPUT = "results"
GROUP = "workers"
WAIT_S = 0.2
"""How long a read waits for records."""
SESSION_TIMEOUT_MS = 2000
REBALANCE_TIMEOUT_MS = 2000
PRODUCER_SETTINGS = {"transaction_timeout_ms": 5000, "delivery_timeout_ms": 2000, "request_timeout_ms": 1000}
"""The timeouts are short, so that a cut of the network leads to CommitInDoubt and timed-out transactions."""


class OwnError(Exception):
    """A program's own reason to abort, or to end."""


EXPECTED_ERRORS = (errors.RaftlogError, OwnError, TimeoutError, Interrupted)


@dataclass
class Job:
    """The input of a case, and what its programs have done."""

    topics: list[str]
    expected: set[bytes] = field(default_factory=set)
    effects: list[bytes] = field(default_factory=list)
    """The committed results, or the values that a program without transactions has processed."""
    errors: Counter[str] = field(default_factory=Counter)


def is_wanted(shape: Shape, value: bytes) -> bool:
    """Return whether a value passes the program's filter, which rejects long runs of values."""
    return shape.kind != "transactions" or shape.skips == "never" or int(value) // 12 % 2 == 1


class Program(ABC):
    """One process. A supervisor restarts its loop after each clear error."""

    def __init__(self, name: str, shape: Shape, job: Job, stage: Any, seed: int) -> None:
        self.name = name
        self.shape = shape
        self.job = job
        self.stage = stage
        self.random = random.Random(f"{seed}/{name}")
        self.is_stopping = False
        self.stall_s = 0.0

    async def main(self, log: Any) -> None:
        self.log = log
        while not self.is_stopping:
            try:
                await self.run()
            except EXPECTED_ERRORS as error:
                self.job.errors[f"ended by {type(error).__name__}"] += 1
                await self.stage.sleep(0.1)

    @abstractmethod
    async def run(self) -> None: ...

    def new_producer(self) -> Any:
        return self.log.producer(transactional_id=self.name, **PRODUCER_SETTINGS)

    async def compute(self) -> None:
        seconds = 0.03 + self.stall_s
        self.stall_s = 0.0
        await self.stage.sleep(seconds)

    def maybe_fail(self) -> None:
        if self.shape.aborts and self.random.random() < 0.12:
            raise OwnError

    async def maybe_interrupted(self, work: Any, *, chance: float, within_s: float) -> Any:
        if self.shape.is_interrupted and self.random.random() < chance:
            return await self.stage.interrupted(work, self.random.random(), within_s)
        return await work

    def note(self, error: BaseException) -> None:
        self.job.errors[type(error).__name__] += 1
