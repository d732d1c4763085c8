"""Turns the ``data_dir`` argument of ``raftlog.start`` into a path that means the same on every node."""

from __future__ import annotations

import os
import tempfile
import uuid
from pathlib import Path
from typing import NamedTuple

import ray
import ray.util.client

from raftlog.actors.options import head_task_options
from raftlog.client.cluster.start_options import StartOptions
from raftlog.environment import Environment, default_data_dir
from raftlog.errors import ConfigError


class StartDirectory(NamedTuple):
    """The data directory chosen for a start, and how it relates to the default directory."""

    data_dir: str
    default_dir: str
    """The directory that a start without ``data_dir`` would use."""
    is_usual: bool
    """True if neither the argument nor RAFTLOG_DATA_DIR names a directory."""


def choose_directory(options: StartOptions, environment: Environment) -> StartDirectory:
    """Return the data directory for a start. Ray must be initialised.

    A Ray Client runs on another machine, so its home and temporary folders mean nothing to the nodes. The
    defaults then come from the head node.

    Raises:
        ConfigError: The directory is a relative path, and this process is a Ray Client.
    """
    is_remote = ray.util.client.ray.is_connected()
    if is_remote:
        defaults = ray.get(ray.remote(_defaults).options(**head_task_options()).remote(options.name))
    else:
        defaults = _defaults(options.name)
    configured, default, temporary = defaults
    if options.ephemeral:
        path = str(Path(temporary) / f"raftlog-{uuid.uuid4().hex}")
        return StartDirectory(path, path, is_usual=False)
    if environment.data_dir is not None:
        configured = _absolute(environment.data_dir, is_remote=is_remote)
    usual = configured or default
    if options.data_dir:
        return StartDirectory(_absolute(options.data_dir, is_remote=is_remote), usual, is_usual=False)
    return StartDirectory(usual, usual, is_usual=not configured)


def _defaults(cluster: str) -> tuple[str, str, str]:
    """Return this machine's RAFTLOG_DATA_DIR (or ""), default data directory, and temporary folder."""
    return str(Environment.read().data_dir or ""), str(default_data_dir(cluster)), tempfile.gettempdir()


def _absolute(data_dir: str | Path, *, is_remote: bool) -> str:
    """Resolve a relative path against the caller's working directory.

    A broker must not resolve the path itself, because its working directory is Ray's cache of the job's code.
    """
    text = str(data_dir)
    if os.path.isabs(text) or text.startswith(("~", "$")):
        return text  # each node expands it, and rejects a result that is not absolute
    if is_remote:
        raise ConfigError(
            f"data_dir must be an absolute path on the nodes when using Ray Client, got {text!r}"
        )
    return os.path.abspath(text)
