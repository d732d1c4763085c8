"""Decides whether a start has to ask before it upgrades data directories to this major version.

A broker upgrades its directory when it starts (``Identity.next_incarnation``), and raftlog 1.x then cannot
open that directory. The metadata leader raises the feature level (``MetadataService.reach_lowest_level``).
Nothing else is rewritten, because this release reads all earlier formats.
"""

from collections.abc import Iterable

from raftlog.errors import IncompatibleVersion
from raftlog.storage.identity import MAJOR_VERSION, Identity
from raftlog.util.commands import shell_command


def needs_consent_to_upgrade(identities: Iterable[Identity]) -> bool:
    """Return whether an earlier major version has written all the directories with these identities.

    One upgraded directory shows that the user has already asked for the upgrade. The others then belong to
    brokers that were absent, or that an interrupted upgrade has not reached.
    """
    return max((identity.major_version for identity in identities), default=MAJOR_VERSION) < MAJOR_VERSION


def upgrade_error(cluster: str, data_dir: str) -> IncompatibleVersion:
    """Return the error for a start that finds data of raftlog 1.x, and may not upgrade it."""
    return IncompatibleVersion(
        f"the data in {data_dir} was written by raftlog 1.x, and this release has to upgrade it, which "
        "cannot be undone; nothing has been changed",
        hint="first install this release on every node and for every program; copy the data directories and "
        "the archive if you may want to go back; then run "
        f"{shell_command('raftlog start --upgrade', cluster=cluster)} once, with the options of your last "
        "start, or pass upgrade=True (see docs/operate/upgrade.md)",
        awaits_upgrade=True,
    )
