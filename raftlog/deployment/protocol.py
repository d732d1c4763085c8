"""What a deployed program and the deployment supervisor tell each other.

The supervisor sets :data:`VARIABLE` in each job. The program then sends a :class:`ProgramReport` about once
a second, and receives an :class:`Instruction` in response. The two may run different releases, so a new field
needs a default.
"""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

from raftlog.compat.growing_struct import GrowingStruct
from raftlog.errors import ConfigError

VARIABLE: Final = "RAFTLOG_DEPLOYMENT"
REPORT_INTERVAL_S: Final = 1.0

LoopKind: TypeAlias = Literal["process", "queue", "stream", "own"]
"""``log.process``, ``queue.work``, ``raftlog.stream``, or a loop of the program's own (``raftlog.ready``)."""
LoopState: TypeAlias = Literal["loading", "at_gate", "running", "stopping", "ended", "failed"]
"""A loop is "failed" only while the program has not retrieved its error. Afterwards it is "ended"."""


class JobIdentity(GrowingStruct, frozen=True):
    """Tells a program which run of which deployment it is. :data:`VARIABLE` holds it as JSON."""

    cluster: str
    """The name of the raftlog cluster."""
    deployment: str
    version: int
    replica: int
    job_id: str
    uid: str = ""
    attempt: int = 0

    def encode(self) -> str:
        """Return the value of :data:`VARIABLE`."""
        return msgspec.json.encode(self).decode()

    @classmethod
    def decode(cls, value: str) -> JobIdentity:
        """Parse the value of :data:`VARIABLE`."""
        try:
            return msgspec.json.decode(value, type=cls)
        except msgspec.DecodeError as error:
            raise ConfigError(
                f"{VARIABLE} is not valid ({error}): only raftlog should set this variable"
            ) from None


class LoopId(GrowingStruct, frozen=True):
    """Says what a loop reads."""

    kind: LoopKind
    group: str = ""
    topics: tuple[str, ...] = ()


class LoopReport(GrowingStruct, frozen=True):
    """The state of one loop. The counters cover the time since the loop was created."""

    id: LoopId
    state: LoopState
    for_s: float = 0.0
    """For how many seconds the loop has been in this state."""
    succeeded: int = 0
    """How many records or tasks were processed successfully. Dead letters do not count."""
    failed_calls: int = 0
    dead_letters: int = 0
    error: str | None = None
    """The error with which the loop has failed, or else that of its latest failed call."""


class ProgramReport(GrowingStruct, frozen=True):
    """The state of one process of a deployed program."""

    job: JobIdentity
    loops: tuple[LoopReport, ...] = ()
    error: str | None = None
    """The uncaught exception with which the program is ending, such as "FileNotFoundError: weights.bin"."""
    process: str = ""
    """Identifies the process, because several processes of one job may have loops."""
    is_final: bool = False
    """Whether the counters can no longer change, because the process was told to stop and has done so."""


class Instruction(GrowingStruct, frozen=True):
    """The supervisor's response to a report."""

    action: Literal["wait", "run", "stop"]
    """With "wait", nothing changes: a closed gate stays closed, and an open one stays open. "run" opens the
    gate. "stop" stops the loops and closes the gate for good.
    """
    report_in_s: float = REPORT_INTERVAL_S
    """When to send the next report. The interval is shorter around a handover, to keep its pause short."""
