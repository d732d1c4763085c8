"""Encodes the commands and snapshots of state machines, and defines the errors that halt a replica.

A command is the msgpack array ``(type, version, field, …)``. The layout of a given type and version never
changes. A changed command gets a new version, and leaders propose it only when the cluster's feature level
guarantees that every replica supports it.
"""

from typing import Any, ClassVar, Generic, TypeVar

import msgspec

from raftlog.errors import NeedsUpgrade
from raftlog.raft.types import Entry
from raftlog.record.frame import Buffer, FrameKind
from raftlog.util.ensure import ensure


class ApplyHalted(AssertionError):
    """A committed log entry cannot be applied. The replica must stop, because skipping the entry would make
    it diverge.
    """


class ApplyMismatch(ApplyHalted):
    """A committed entry contradicts the local state, so the leader must have had a different state."""


class UnknownToRelease(ApplyHalted):
    """The entry or snapshot was written by a newer release. The replica resumes once it runs that release."""


class UnknownCommand(UnknownToRelease):
    """A committed command is not supported by this release."""


class UnknownSnapshot(UnknownToRelease):
    """A snapshot has a format that this release does not support."""


class CommandStruct(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base class of commands. Unknown fields are rejected, because ignoring them would make replicas
    diverge.
    """

    type: ClassVar[int]
    version: ClassVar[int] = 1
    needs_level: ClassVar[int] = 1
    """The lowest feature level at which leaders may propose this command."""
    result: ClassVar[Any] = None
    """The type of the command's result, used to decode the response when a broker forwards the command."""


def needs_upgrade(command: CommandStruct, level: int) -> NeedsUpgrade | None:
    """Return an error if the command needs a higher feature level than ``level``, or else None."""
    if command.needs_level <= level:
        return None
    return NeedsUpgrade(
        f"{type(command).__name__} needs feature level {command.needs_level}; the cluster runs at {level}",
        level=level,
        needed=command.needs_level,
    )


C = TypeVar("C", bound=CommandStruct)


class CommandCodec(Generic[C]):
    """Encodes and decodes the commands of one state machine.

    Args:
        machine: The name of the state machine, for error messages.
        commands: The command classes. Each must have a unique (type, version).
    """

    def __init__(self, machine: str, *commands: type[C]) -> None:
        self._machine = machine
        self._types: dict[tuple[int, int], type[C]] = {
            (command.type, command.version): command for command in commands
        }
        ensure(len(self._types) == len(commands), "two commands share a type and version")

    def encode(self, command: C) -> bytes:
        """Encode a command as the payload of an entry."""
        return msgspec.msgpack.encode((command.type, command.version, *msgspec.structs.astuple(command)))

    def decode(self, payload: Buffer) -> C:
        """Decode the command in an entry's payload.

        Raises:
            UnknownCommand: this release has no such command.
        """
        try:
            number, version, *fields = msgspec.msgpack.decode(payload, type=list[Any])
            command_class = self._types.get((number, version))
            if command_class is not None:
                return msgspec.convert(fields, command_class)
        except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:
            # This also catches too few items, unhashable items, and arrays that are nested too deeply.
            raise UnknownCommand(f"undecodable {self._machine} command: {error}") from error
        raise UnknownCommand(
            f"unknown {self._machine} command of type {number!r}, version {version!r}: upgrade raftlog"
        )

    def command_of(self, entry: Entry, applied_index: int) -> C | None:
        """Decode the command in the entry that follows ``applied_index``.

        Return None for no-op and configuration entries, which do not change the state.

        Raises:
            ApplyMismatch, UnknownCommand: The entry cannot be applied, and the replica must halt.
        """
        if entry.index != applied_index + 1:
            raise ApplyMismatch(
                f"entries must be applied in order, but entry {entry.index} does not follow "
                f"{applied_index}, the last applied index"
            )
        if entry.kind == FrameKind.COMMAND:
            return self.decode(entry.payload)
        if entry.kind not in (FrameKind.NOOP, FrameKind.CONF):
            raise UnknownCommand(
                f"{self._machine} entry {entry.index} has the unknown kind {entry.kind}: upgrade raftlog"
            )
        return None


class SnapshotStruct(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """Base class of snapshots. The version is always the first field."""

    version: int


def decode_snapshot[S: SnapshotStruct](data: Buffer, cls: type[S], *, oldest: int, newest: int) -> S:
    """Decode a state machine's snapshot.

    Each format version has appended fields to the previous one. An older snapshot lacks them, so they get
    their defaults.

    Args:
        data: The encoded snapshot.
        cls: The class of the newest format.
        oldest, newest: The range of format versions that this release reads.

    Raises:
        UnknownSnapshot: The data has another version, or is not a snapshot of this state machine.
    """
    try:
        # A list with the first field, which is the version, or an empty list if there are no fields.
        head = msgspec.msgpack.decode(data, type=list[Any])[:1]
        if head and head[0] in range(oldest, newest + 1):
            return msgspec.msgpack.decode(data, type=cls)
    except (msgspec.DecodeError, RecursionError, TypeError) as error:  # TypeError: a map has a list as a key
        raise UnknownSnapshot(
            f"cannot decode a snapshot of {len(data)} bytes as {cls.__module__}.{cls.__name__}: {error}; run "
            "`raftlog verify` on this broker's data, and check that no newer release has written it"
        ) from error
    raise UnknownSnapshot(
        f"the snapshot has version {head}, but the newest that this release reads is {newest}"
    )
