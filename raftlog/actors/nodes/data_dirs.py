"""Records on each node where clusters keep their data, so that ``raftlog.start`` can find it without a
``data_dir`` argument.

After a broker starts, it writes its cluster's data directory to a small file in the node's state folder
(``RAFTLOG_STATE_DIR``, or the default state folder of the user who runs Ray). These records are only hints,
and are checked against the directories themselves. Without a record, a start looks only in the default
directory.
"""

import enum
import logging
import os
import re
import tempfile
import time
import zlib
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Final

import msgspec

from raftlog.config.environment import Environment, default_state_dir
from raftlog.errors import DamagedData, DataNotFound
from raftlog.storage.identity import IDENTITY_PATH, parse_identity
from raftlog.util.commands import shell_command
from raftlog.util.durable_folders import make_folder, syncing
from raftlog.util.visible import redact_address

logger = logging.getLogger("raftlog.actors")

_FOLDER_MODE: Final = 0o700
_ENV_VARIABLE_PATTERN: Final = re.compile(r"\$(\w+|\{[^}]*\})")


class KnownDataDir(msgspec.Struct, frozen=True):
    """A record of a data directory in which a broker has run."""

    cluster: str
    cluster_id: str
    data_dir: str
    """The directory as the user specified it. Each node expands ``$VARIABLES`` itself."""
    path: str
    """The expanded path on this node."""
    mount: str
    """The mount point of the file system that contains the directory."""
    used_ms: int
    """The time at which a broker last started in this directory. The value increases with every start on a
    node, even if the node's clock was set back.
    """
    archive: str = ""
    """The URL of the archive that the cluster used at that time, without credentials. Empty if it had no
    archive.
    """


class State(enum.Enum):
    """Whether a recorded data directory still holds the cluster's data, and if not, why."""

    HERE = "here"
    ASTRAY = "astray"
    """The data is still there, but ``data_dir`` now expands to a different path, because a variable has
    changed.
    """
    UNMOUNTED = "unmounted"
    GONE = "gone"


class Known(msgspec.Struct, frozen=True):
    """A recorded data directory, together with its current state on the node."""

    place: KnownDataDir
    state: State
    is_asked: bool
    """True if this is the directory that the current ``raftlog.start`` call wants to use."""


def resolve_data_dir(data_dir: str) -> Path:
    """Expand ``~`` and ``$VARIABLES`` in a data directory to get its path on this node."""
    return Path(os.path.expandvars(data_dir)).expanduser()


def check_location(data_dir: str) -> str:
    """Return why new data must not be put into this directory on this node, or "" if it is safe."""
    path = resolve_data_dir(data_dir)
    if unset := _ENV_VARIABLE_PATTERN.search(str(path)):
        return f"data_dir {data_dir!r} uses the variable {unset[0]}, which is not set on the node"
    if not path.is_absolute():
        return f"data_dir {data_dir!r} must be an absolute path on the node, got {str(path)!r}"
    if "runtime_resources" in path.parts:
        return f"data_dir {str(path)!r} is inside Ray's cache of the job's working_dir, which Ray deletes"
    return ""


def record_data_dir(cluster: str, cluster_id: str, data_dir: str, archive: str = "") -> None:
    """Record on this node that a cluster keeps its data in ``data_dir``. A failure is only logged, and the
    broker keeps running.
    """
    path = str(resolve_data_dir(data_dir).absolute())
    last_used_ms = max(
        (record.used_ms for record in _read_data_dir_records() if record.cluster == cluster), default=0
    )
    # The record with the highest time counts as the latest, so the time must increase even if the node's
    # clock was set back.
    used_ms = max(int(time.time() * 1000), last_used_ms + 1)
    new_record = KnownDataDir(
        cluster=cluster,
        cluster_id=cluster_id,
        data_dir=data_dir,
        path=path,
        mount=_mount_of(Path(path)),
        used_ms=used_ms,
        archive=redact_address(archive),
    )

    folder = _state_folder()
    # The hash gives each directory of a cluster its own record. The file is written under a temporary name
    # and then renamed, so that a reader never sees half of it.
    file = folder / f"{cluster_id}-{zlib.crc32(path.encode()):08x}.json"
    try:
        make_folder(folder, _FOLDER_MODE)
        with tempfile.NamedTemporaryFile(dir=folder, prefix=".", delete=False) as temporary:
            temporary.write(msgspec.json.encode(new_record))
            temporary.flush()
            os.fsync(temporary.fileno())
        with syncing(folder):
            Path(temporary.name).replace(file)
    except OSError as error:
        logger.warning(
            "cannot record the data directory of cluster %r (%s): specify it explicitly at the next start",
            cluster,
            error,
        )


def recorded_data_dirs(cluster: str, data_dir: str) -> tuple[Known, ...]:
    """Return the data directories that this node has recorded for clusters with this name.

    Args:
        cluster: The name of the cluster.
        data_dir: The directory that the current start has requested.
    """
    asked = str(resolve_data_dir(data_dir).absolute())
    return tuple(
        Known(place, _state_of(place), place.path == asked)
        for place in _read_data_dir_records()
        if place.cluster == cluster
    )


def _state_folder() -> Path:
    return (Environment.read().state_dir or default_state_dir()) / "clusters"


def _read_data_dir_records() -> Iterator[KnownDataDir]:
    """Yield the data directories that are recorded in this node's state folder.

    If a record names a temporary folder whose data is gone, the record is deleted and not yielded.
    """
    for file in sorted(_state_folder().glob("*.json")):
        try:
            place = msgspec.json.decode(file.read_bytes(), type=KnownDataDir)
            if _is_temporary(place.path) and not _has_data(place):
                file.unlink(missing_ok=True)
                continue
        except (OSError, msgspec.DecodeError) as error:
            logger.warning("ignoring %s, which cannot be read: %s", file, error)
            continue
        yield place


def _is_temporary(path: str) -> bool:
    return any(Path(path).is_relative_to(folder) for folder in {"/tmp", tempfile.gettempdir()})


def _state_of(place: KnownDataDir) -> State:
    if _has_data(place):
        return State.HERE if str(resolve_data_dir(place.data_dir).absolute()) == place.path else State.ASTRAY
    return State.GONE if os.path.ismount(place.mount) else State.UNMOUNTED


def _has_data(place: KnownDataDir) -> bool:
    """Return whether the recorded directory still holds broker data of the recorded cluster."""
    if os.path.isdir(place.path) and not os.access(place.path, os.R_OK | os.X_OK):
        return True  # unreadable, so assume that the data is there; starting the broker reports the error
    for file in Path(place.path).glob(f"broker-*/{IDENTITY_PATH}"):
        try:
            if parse_identity(file.read_bytes()).cluster_id == place.cluster_id:
                return True
        except OSError, DamagedData:
            return True  # the identity is unreadable, so assume that it belongs to this cluster
    return False


def _mount_of(path: Path) -> str:
    path = path.resolve()
    while not os.path.ismount(path):
        path = path.parent
    return str(path)


# -- decisions from the records of all nodes -----------------------------------------------------------------


def choose_data_dir(
    cluster: str, default_dir: str, known: Collection[Known], *, is_archived: bool = False
) -> str:
    """Choose the data directory for a start that specifies none: the directory in which the cluster last ran.

    Args:
        cluster: The name of the cluster.
        default_dir: The default directory, which a new cluster uses.
        known: The directories that all nodes have recorded for clusters with this name.
        is_archived: True if missing data can be restored from an archive.

    Raises:
        DataNotFound: A cluster with this name has run before, and its data is now missing.
    """
    if not known:
        return default_dir

    newest_first = sorted(known, key=lambda record: -record.place.used_ms)
    last_cluster_id = newest_first[0].place.cluster_id
    candidates = [record for record in newest_first if record.place.cluster_id == last_cluster_id]
    for record in candidates:
        if record.state is State.HERE:
            return record.place.data_dir

    if is_archived and all(record.state is State.GONE for record in candidates):
        return default_dir
    raise _data_not_found_error(cluster, candidates[0], other_clusters_data_dirs(last_cluster_id, known))


def check_explicit_data_dir(cluster: str, recorded_dirs: Collection[Known], data_dir: str = "") -> None:
    """Check that the cluster's data has not moved away from the ``data_dir`` that the user passed.

    The directory can look empty because its disk is not mounted, or because the path now resolves elsewhere.
    A start would then wrongly create a new cluster.

    Args:
        cluster: The name of the cluster.
        recorded_dirs: The directories that all nodes have recorded for clusters with this name.
        data_dir: The directory as it was given, or empty to check only for missing mounts.

    Raises:
        DataNotFound: The directory had data on a disk that is not mounted now, or the same ``data_dir`` used
            to mean another directory, which still has the data.
    """
    for record in recorded_dirs:
        recorded_dir = record.place.data_dir
        # Release 1.0 recorded relative paths as given, whereas ``raftlog.start`` now makes them absolute.
        was_relative = not recorded_dir.startswith(("/", "~", "$")) and data_dir.endswith(
            f"/{Path(recorded_dir)}"
        )
        # HERE and ASTRAY both mean that the data is still at the recorded path.
        has_data_under_same_name = record.state in (State.HERE, State.ASTRAY) and (
            recorded_dir == data_dir or was_relative
        )

        # ``is_asked`` is true if the recorded path is the one that this start would use.
        if record.is_asked and record.state is State.UNMOUNTED:
            raise _data_not_found_error(
                cluster, record, other_clusters_data_dirs(record.place.cluster_id, recorded_dirs)
            )
        if has_data_under_same_name and not record.is_asked:
            # The same ``data_dir`` now expands to another path, for example because a variable has changed,
            # so the start would miss the data. The state ASTRAY selects the error message for that case.
            astray = msgspec.structs.replace(record, state=State.ASTRAY)
            raise _data_not_found_error(
                cluster, astray, other_clusters_data_dirs(record.place.cluster_id, recorded_dirs)
            )


def other_clusters_data_dirs(cluster_id: str, known: Collection[Known]) -> list[str]:
    """Return the directories that hold data of other clusters with the same name."""
    return sorted(
        {
            record.place.path
            for record in known
            if record.place.cluster_id != cluster_id and record.state in (State.HERE, State.ASTRAY)
        }
    )


def last_archive_url(cluster_id: str, known: Collection[Known]) -> str:
    """Return the URL of the archive that this cluster last used, or "" if none is recorded."""
    places = [record.place for record in known if record.place.cluster_id == cluster_id]
    return max(places, key=lambda place: place.used_ms).archive if places else ""


def restore_command(cluster: str, archive: str | None = None) -> str:
    """Return the shell command with which the user can preview and confirm a restore from the archive."""
    return shell_command("raftlog archive restore", archive=archive, cluster=cluster)


def _data_not_found_error(cluster: str, known: Known, others: list[str]) -> DataNotFound:
    place = known.place
    had = f"cluster {cluster!r} has run here before, with its data in {place.path}"
    what = {
        State.ASTRAY: f"but its data_dir {place.data_dir!r} now refers to a different directory",
        State.UNMOUNTED: f"but the disk that was mounted at {place.mount} is missing: mount it",
    }.get(known.state, "but the data is no longer there")

    also = f"; another cluster with that name has its data in {', '.join(others)}" if others else ""
    if place.archive and known.state is State.GONE:
        restore = restore_command(cluster, place.archive)
        also += f"; if the data is lost, {restore} restores the cluster from its archive"
    return DataNotFound(f"{had}, {what}{also}", path=place.path)
