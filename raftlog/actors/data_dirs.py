"""Records on each node where clusters have their data, so that ``raftlog.start`` finds them without a
``data_dir``.

A broker records its cluster's data directory when it has started, in a small file in the state folder of its
node (``RAFTLOG_STATE_DIR``, or that of the user who runs Ray). The files are only hints, which are checked
against the directories. Without them a start looks in the default directory only.
"""

from __future__ import annotations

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

from raftlog.environment import Environment, default_state_dir
from raftlog.errors import DamagedData, DataNotFound
from raftlog.storage.identity import IDENTITY_PATH, parse_identity
from raftlog.telemetry.visible import shell_command, shown_address

logger = logging.getLogger("raftlog.actors")

_FOLDER_MODE: Final = 0o700
_VARIABLE: Final = re.compile(r"\$(\w+|\{[^}]*\})")


class KnownDataDir(msgspec.Struct, frozen=True):
    """A data directory in which a broker of a cluster has run."""

    cluster: str
    cluster_id: str
    data_dir: str
    """The directory as it was given. Each node expands ``$VARIABLES`` itself."""
    path: str
    """The expanded path on this node."""
    mount: str
    """Where its disk is mounted."""
    used_ms: int
    """When a broker last started there. Later starts on a node have later times, also if its clock was set
    back."""
    archive: str = ""
    """URL of the archive that the cluster had then, without a login; empty: none."""


class State(enum.Enum):
    """The state of a recorded directory."""

    HERE = "here"
    ASTRAY = "astray"
    """The data are there, but ``data_dir`` expands to another path now, because a variable has changed."""
    UNMOUNTED = "unmounted"
    GONE = "gone"


class Known(msgspec.Struct, frozen=True):
    """A recorded data directory, and its state on the node."""

    place: KnownDataDir
    state: State
    is_asked: bool
    """Whether it is the directory with which the cluster is being started."""


def resolve_data_dir(data_dir: str) -> Path:
    """The path of a data directory on this node."""
    return Path(os.path.expandvars(data_dir)).expanduser()


def check_location(data_dir: str) -> str:
    """Return why new data must not be put into this directory on this node, or "" if it is safe."""
    path = resolve_data_dir(data_dir)
    if unset := _VARIABLE.search(str(path)):
        return f"data_dir {data_dir!r} uses the variable {unset[0]}, which is not set on the node"
    if not path.is_absolute():
        return f"data_dir {data_dir!r} must be an absolute path on the node, got {str(path)!r}"
    if "runtime_resources" in path.parts:
        return f"data_dir {str(path)!r} is inside Ray's cache of the job's working_dir, which Ray deletes"
    return ""


def record_data_dir(cluster: str, cluster_id: str, data_dir: str, archive: str = "") -> None:
    """Record that a cluster has its data there. If that fails, the broker runs all the same."""
    path = str(resolve_data_dir(data_dir).absolute())
    before_ms = max((each.used_ms for each in _recorded() if each.cluster == cluster), default=0)
    used_ms = max(int(time.time() * 1000), before_ms + 1)
    place = KnownDataDir(
        cluster, cluster_id, data_dir, path, _mount_of(Path(path)), used_ms, shown_address(archive)
    )
    folder = _state_folder()
    file = folder / f"{cluster_id}-{zlib.crc32(path.encode()):08x}.json"
    try:
        folder.mkdir(mode=_FOLDER_MODE, parents=True, exist_ok=True)
        with tempfile.NamedTemporaryFile(dir=folder, prefix=".", delete=False) as new:
            new.write(msgspec.json.encode(place))
            new.flush()
            os.fsync(new.fileno())
        Path(new.name).replace(file)
    except OSError as error:
        logger.warning(
            "the data directory of cluster %r cannot be recorded (%s): name it at the next start",
            cluster,
            error,
        )


def recorded_data_dirs(cluster: str, data_dir: str) -> tuple[Known, ...]:
    """The recorded data directories of clusters with this name on this node.

    Args:
        cluster: name of the cluster.
        data_dir: the directory with which the cluster is being started.
    """
    asked = str(resolve_data_dir(data_dir).absolute())
    return tuple(
        Known(place, _state_of(place), place.path == asked)
        for place in _recorded()
        if place.cluster == cluster
    )


def _state_folder() -> Path:
    return (Environment.read().state_dir or default_state_dir()) / "clusters"


def _recorded() -> Iterator[KnownDataDir]:
    """All recorded directories, except those in temporary folders that were deleted."""
    for file in sorted(_state_folder().glob("*.json")):
        try:
            place = msgspec.json.decode(file.read_bytes(), type=KnownDataDir)
            if _is_temporary(place.path) and not _has_data(place):
                file.unlink(missing_ok=True)
                continue
        except (OSError, msgspec.DecodeError) as error:
            logger.warning("%s cannot be read and is ignored: %s", file, error)
            continue
        yield place


def _is_temporary(path: str) -> bool:
    return any(Path(path).is_relative_to(each) for each in {"/tmp", tempfile.gettempdir()})


def _state_of(place: KnownDataDir) -> State:
    if _has_data(place):
        return State.HERE if str(resolve_data_dir(place.data_dir).absolute()) == place.path else State.ASTRAY
    return State.GONE if os.path.ismount(place.mount) else State.UNMOUNTED


def _has_data(place: KnownDataDir) -> bool:
    """Whether the directory has data of a broker of that cluster."""
    if os.path.isdir(place.path) and not os.access(place.path, os.R_OK | os.X_OK):
        return True  # unknown: the start of a broker will report the error
    for file in Path(place.path).glob(f"broker-*/{IDENTITY_PATH}"):
        try:
            if parse_identity(file.read_bytes()).cluster_id == place.cluster_id:
                return True
        except (OSError, DamagedData):
            return True  # also unknown
    return False


def _mount_of(path: Path) -> str:
    path = path.resolve()
    while not os.path.ismount(path):
        path = path.parent
    return str(path)


# -- decisions from the records of all nodes -----------------------------------------------------------------


def choose_data_dir(
    cluster: str, usual_dir: str, known: Collection[Known], *, is_archived: bool = False
) -> str:
    """The data directory for a start that names none: the one in which the cluster ran last.

    Args:
        cluster: name of the cluster.
        usual_dir: the default directory, for a new cluster.
        known: the directories that all nodes have recorded for clusters with this name.
        is_archived: an archive can replace data that are gone.

    Raises:
        DataNotFound: a cluster with this name has run before, and its data are missing now.
    """
    if not known:
        return usual_dir
    last = max(known, key=lambda each: each.place.used_ms).place.cluster_id
    candidates = sorted(
        (each for each in known if each.place.cluster_id == last), key=lambda e: -e.place.used_ms
    )
    for each in candidates:
        if each.state is State.HERE:
            return each.place.data_dir
    if is_archived and all(each.state is State.GONE for each in candidates):
        return usual_dir
    raise _not_found(cluster, candidates[0], directories_of_others(last, known))


def check_named(cluster: str, known: Collection[Known], data_dir: str = "") -> None:
    """Check that a directory which the user named is not empty merely because the data is somewhere else.

    Args:
        cluster: The name of the cluster.
        known: The directories that all nodes have recorded for clusters with this name.
        data_dir: The directory as it was given, or empty to check only for missing mounts.

    Raises:
        DataNotFound: The directory had data on a disk that is not mounted now, or the same ``data_dir`` used
            to mean another directory, which still has the data.
    """
    for each in known:
        before = each.place.data_dir
        # Release 1.0 left relative paths to each node. Today the caller has made them absolute.
        was_relative = not before.startswith(("/", "~", "$")) and data_dir.endswith(f"/{Path(before)}")
        has_moved = each.state in (State.HERE, State.ASTRAY) and (before == data_dir or was_relative)
        if each.is_asked and each.state is State.UNMOUNTED:
            raise _not_found(cluster, each, directories_of_others(each.place.cluster_id, known))
        if has_moved and not each.is_asked:
            astray = msgspec.structs.replace(each, state=State.ASTRAY)
            raise _not_found(cluster, astray, directories_of_others(each.place.cluster_id, known))


def directories_of_others(cluster_id: str, known: Collection[Known]) -> list[str]:
    """Directories with data of other clusters with the same name."""
    return sorted(
        {
            each.place.path
            for each in known
            if each.place.cluster_id != cluster_id and each.state in (State.HERE, State.ASTRAY)
        }
    )


def archive_of(cluster_id: str, known: Collection[Known]) -> str:
    """URL of the archive with which this cluster ran last; empty: none is known."""
    places = [each.place for each in known if each.place.cluster_id == cluster_id]
    return max(places, key=lambda place: place.used_ms).archive if places else ""


def _not_found(cluster: str, known: Known, others: list[str]) -> DataNotFound:
    place = known.place
    had = f"cluster {cluster!r} has run here before, with its data in {place.path}"
    what = {
        State.ASTRAY: f"and {place.data_dir!r}, as it was named, is another directory now",
        State.UNMOUNTED: f"and the disk that was mounted at {place.mount} is missing: mount it",
    }.get(known.state, "and they are not there any more")
    also = f"; data of another cluster with that name are in {', '.join(others)}" if others else ""
    if place.archive and known.state is State.GONE:
        name = None if cluster == "default" else cluster
        start = shell_command("raftlog start", archive=place.archive, cluster=name)
        also += f"; if they are lost, {start} goes on from its archive"
    return DataNotFound(f"{had}, {what}{also}", path=place.path)
