"""The identity of a data directory: its cluster, broker, disk id and secret, and how to find the metadata
group.

The file ``IDENTITY`` is written when a broker joins, and again whenever its incarnation (the broker's epoch)
or the addresses that it knows change. The file holds the cluster's secret, so only its owner may read it.
"""

from typing import Final

import msgspec

from raftlog.errors import DataDirError, ForeignDataDir
from raftlog.storage.checked_file import decode_checked_as, encode_checked
from raftlog.storage.disk import Disk

IDENTITY_PATH: Final = "IDENTITY"
NO_IDENTITY: Final = (
    f"the broker's folder has no {IDENTITY_PATH} file, so it was never initialised for a broker or has lost "
    "the file; check that the data directory is the right one and that its volume is mounted"
)
_MAGIC: Final = b"RLOGIDNT"
MAJOR_VERSION: Final = 2
"""The major version of this release of raftlog."""
_FILE_VERSIONS: Final = {1: 2, MAJOR_VERSION: 3}
"""The version of the identity file for each major version of raftlog. A release rejects a file of a newer
version than its own, so it cannot open a directory that has been upgraded.
"""


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """The contents of a data directory's ``IDENTITY`` file."""

    cluster_id: str
    cluster_name: str
    broker_id: int
    disk_id: bytes
    """16 random bytes, generated when the directory was initialised. A broker that comes back with an empty
    disk gets a new disk id and counts as a different broker.
    """
    incarnation: int
    """The broker's epoch, which increases by one with each start."""
    secret: bytes
    metadata_replica: int
    """The id of this broker's replica of the metadata group."""
    metadata_voters: tuple[tuple[int, int], ...] = ()
    """(broker id, replica id) of each member of the metadata group's initial configuration, including
    learners.
    """
    addresses: dict[int, tuple[int, str, int]] = {}
    """The last known (incarnation, host, port) of each broker, by broker id."""
    survivors: tuple[int, ...] = ()
    """The ids of the brokers from which the cluster was rebuilt, or an empty tuple if it never was.

    A cluster is rebuilt either by ``raftlog recover``, after it has permanently lost a majority, or by a
    restore from an archive.
    """
    recovering: bool = False
    """True while ``raftlog recover`` or a restore from an archive is unfinished in this directory. No broker
    may run here until it has finished.
    """
    needs_tls: bool = False
    """True if the cluster required TLS when this broker last read the metadata. The value applies until the
    broker has read the metadata again.
    """
    kafka_addresses: dict[int, tuple[str, int]] = {}
    """The last known (host, port) at which Kafka clients reach each broker, by broker id."""
    major_version: int = 1
    """The major version of raftlog that created the directory, or that last ran a broker in it.

    ``raftlog recover`` leaves the value unchanged, because only a start may upgrade a directory.
    """

    def __repr__(self) -> str:
        return (  # Leave out the secret.
            f"Identity(cluster_id={self.cluster_id!r}, broker_id={self.broker_id}, "
            f"incarnation={self.incarnation})"
        )

    @property
    def has_data(self) -> bool:
        """Whether the directory must have a manifest and a replica of the metadata group.

        That is the case once a broker has run in it, or a restore or ``raftlog recover`` has finished.
        """
        return self.incarnation > 0 or (bool(self.survivors) and not self.recovering)

    def next_incarnation(self) -> Identity:
        """Return the identity for the broker's next start, with the incarnation (epoch) increased by one.

        Storing the result upgrades the directory to this major version.
        """
        return msgspec.structs.replace(self, incarnation=self.incarnation + 1, major_version=MAJOR_VERSION)

    def check_recovered(self) -> None:
        """Raise DataDirError if ``raftlog recover`` or a restore has not finished in this directory."""
        if self.recovering and not self.incarnation:
            raise DataDirError(
                f"a restore from the archive, or `raftlog recover`, has not finished in broker "
                f"{self.broker_id}'s directory: run the same command again"
            )
        if self.recovering:
            raise DataDirError(
                f"`raftlog recover` has not finished in broker {self.broker_id}'s directory: run it "
                "again, with the same directories"
            )

    def check(
        self, *, cluster_id: str | None = None, broker_id: int | None = None, disk_id: bytes | None = None
    ) -> None:
        """Check that the identity has the expected ids. Arguments that are None are not checked.

        Raises:
            ForeignDataDir: The directory belongs to another cluster, broker or disk.
        """
        for name, expected, actual in (
            ("cluster", cluster_id, self.cluster_id),
            ("broker", broker_id, self.broker_id),
            ("disk", disk_id, self.disk_id),
        ):
            if expected is not None and expected != actual:
                raise ForeignDataDir(
                    f"the data directory belongs to {name} {_format_id(actual)}, not {_format_id(expected)}: "
                    "give this broker a directory of its own",
                    path=IDENTITY_PATH,
                )


def _format_id(value: object) -> str:
    return value.hex() if isinstance(value, bytes) else str(value)


async def load_identity(disk: Disk) -> Identity:
    """Read the directory's identity.

    Raises:
        DataDirError: The directory was never initialised, or ``raftlog recover`` has not finished in it.
        DamagedData: The identity file is corrupt.
    """
    identity = await find_identity(disk)
    if identity is None:
        raise DataDirError(NO_IDENTITY)
    identity.check_recovered()
    return identity


async def find_identity(disk: Disk) -> Identity | None:
    """Return the directory's identity, or None if it has none yet. Raises DamagedData if the file is
    corrupt.
    """
    if not await disk.exists(IDENTITY_PATH):
        return None
    return parse_identity(await disk.read_file(IDENTITY_PATH))


def parse_identity(data: bytes) -> Identity:
    """Decode the content of an identity file. Raises DamagedData if it is corrupt."""
    version = _FILE_VERSIONS[MAJOR_VERSION]
    return decode_checked_as(Identity, magic=_MAGIC, version=version, data=data, path=IDENTITY_PATH)


async def store_identity(disk: Disk, identity: Identity) -> None:
    """Write the identity file atomically and durably.

    Raises:
        ForeignDataDir: The directory belongs to another cluster, broker or disk.
    """
    stored = await find_identity(disk)
    if stored is not None:
        stored.check(cluster_id=identity.cluster_id, broker_id=identity.broker_id, disk_id=identity.disk_id)
    await overwrite_identity(disk, identity)


async def overwrite_identity(disk: Disk, identity: Identity) -> None:
    """Write the identity file of a running broker. The old file is not read, because it may be damaged."""
    version = _FILE_VERSIONS[identity.major_version]
    await disk.replace_file(IDENTITY_PATH, encode_checked(_MAGIC, version, msgspec.msgpack.encode(identity)))
