"""Rejects a table that is located inside a deployed program's temporary working directory."""

from pathlib import Path
from urllib.parse import unquote, urlsplit

from raftlog.client.work.gate import is_deployed
from raftlog.errors import ConfigError


def check_durable(what: str, location: object) -> None:
    """Raise ConfigError if this path, file URL or SQLite URL is inside a deployed program's temporary working
    directory.

    Ray unpacks each version of the program into a new directory. A table in that directory would be empty
    after every deploy, although the offsets of its earlier rows remain committed.
    """
    if not is_deployed() or not isinstance(location, str) or (path := _local_path(location)) is None:
        return
    if "/runtime_resources/working_dir_files/" in f"{path.resolve().as_posix()}/":
        raise ConfigError(
            f"the {what} is inside the deployment's temporary folder, so its rows would be lost with the "
            f"next version or node: {location!r}",
            hint="use an object store, or an absolute path that every node has",
        )


def _local_path(location: str) -> Path | None:
    if "://" not in location:
        return Path(location.removeprefix("file:"))
    url = urlsplit(location)
    if url.scheme == "file":
        return Path(unquote(url.netloc + url.path))
    # Remove one slash, because sqlite:///a.db is a relative path, and sqlite:////a.db is an absolute one.
    if url.scheme.partition("+")[0] == "sqlite":
        return Path(unquote(url.path).removeprefix("/").removeprefix("file:"))
    return None
