"""Turns the ``data_dir`` argument of ``raftlog.start`` into a path that means the same on every node."""

import os
import tempfile
import uuid
from pathlib import Path
from typing import NamedTuple

import ray
import ray.util.client

from raftlog.actors.options import head_task_options
from raftlog.actors.uv_hook import check_workers_can_start
from raftlog.client.cluster.start_options import StartOptions
from raftlog.config.environment import Environment, default_data_dir


class StartDirectory(NamedTuple):
    """The data directory that a ``raftlog.start`` call will use, and whether it is the default one."""

    data_dir: str
    default_dir: str
    """The directory that a start without ``data_dir`` would use."""
    is_usual: bool
    """True if neither the argument nor RAFTLOG_DATA_DIR names a directory."""


def choose_directory(options: StartOptions, environment: Environment) -> StartDirectory:
    """Return the data directory for a start. Ray must be initialised.

    A Ray Client runs on another machine, so its home and temporary folders mean nothing to the nodes. The
    defaults then come from the head node.
    """

    def read_defaults(cluster: str) -> tuple[str, str, str]:
        # Ray pickles a nested function by value, so it runs even if the head node has an older raftlog
        # without this module.
        return str(Environment.read().data_dir or ""), str(default_data_dir(cluster)), tempfile.gettempdir()

    is_remote = ray.util.client.ray.is_connected()
    if is_remote:
        check_workers_can_start()
        defaults = ray.get(ray.remote(read_defaults).options(**head_task_options()).remote(options.name))
    else:
        defaults = read_defaults(options.name)
    # These are RAFTLOG_DATA_DIR (or ""), raftlog's default directory, and the temporary folder.
    configured, builtin_dir, temporary = defaults

    if options.ephemeral:
        path = str(Path(temporary) / f"raftlog-{uuid.uuid4().hex}")
        return StartDirectory(path, path, is_usual=False)

    # This process's own RAFTLOG_DATA_DIR takes precedence over that of the head node.
    if environment.data_dir is not None:
        configured = _absolute_data_dir(environment.data_dir, is_remote=is_remote)
    default_dir = configured or builtin_dir
    if options.data_dir:
        return StartDirectory(
            _absolute_data_dir(options.data_dir, is_remote=is_remote), default_dir, is_usual=False
        )
    return StartDirectory(default_dir, default_dir, is_usual=not configured)


def _absolute_data_dir(data_dir: str | Path, *, is_remote: bool) -> str:
    """Resolve a relative path against the caller's working directory.

    A broker must not resolve the path itself, because its working directory is Ray's cache of the job's code.
    The directory of a Ray Client is on another machine, so its paths are passed on unchanged.
    """
    text = str(data_dir)
    if is_remote or os.path.isabs(text) or text.startswith(("~", "$")):
        return text  # each node expands it, and rejects it for new data if it is still relative
    return os.path.abspath(text)
