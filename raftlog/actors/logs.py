"""Writes the log lines of raftlog's actors to their own files in Ray's log folder."""

from pathlib import Path

from raftlog.actors.ray_internals import ray_private
from raftlog.config import BrokerConfig
from raftlog.telemetry.logs import configure


def log_to_file(name: str, config: BrokerConfig) -> None:
    """Send this process's log to ``raftlog-<name>.log`` in Ray's log folder on this node.

    Warnings also go to stderr, from where Ray forwards them to the driver.

    Args:
        name: The name of the actor.
        config: The settings that contain the log format and level.
    """
    folder = _folder()
    file = None if folder is None else folder / f"raftlog-{name.replace(':', '-')}.log"
    configure(config.log_format, config.log_level, file)


def _folder() -> Path | None:
    """Return Ray's log folder on this node, or None if it cannot be found. Ray has no public API for this.

    Without the folder, everything is logged to stderr, which Ray writes to a file of its own.
    """
    node = ray_private("worker", "_global_node")
    get_logs_dir = getattr(node, "get_logs_dir_path", None)
    if get_logs_dir is None:
        return None
    folder = Path(get_logs_dir())
    return folder if folder.is_dir() else None
