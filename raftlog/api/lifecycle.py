"""Implements ``raftlog.start`` and ``shutdown``, which start and stop a cluster.

This module is above ``raftlog.actors``, whose actors use a Log themselves. Ray is imported only when one of
these functions is called.
"""

import logging
from pathlib import Path

import msgspec

from raftlog.api import connect
from raftlog.api.log import Log
from raftlog.client.cluster.handle import process_client_id
from raftlog.client.cluster.options_file import with_options_file
from raftlog.client.cluster.start_options import StartOptions
from raftlog.client.consumer.offsets import check_count
from raftlog.client.work.gate import is_deployed
from raftlog.config.environment import Environment
from raftlog.errors import ConfigError
from raftlog.util.commands import errors_for_cluster, shell_command
from raftlog.util.visible import redact_address

logger = logging.getLogger("raftlog.client")


def start(options: StartOptions) -> Log:
    """Start a cluster on Ray and return a Log for it. See :func:`raftlog.start`."""
    if is_deployed():  # a program that is still being stopped must not undo ``raftlog shutdown``
        return connect.connect(None if options.name == "default" else options.name)
    options = checked_options(options)
    _check_environment("start", options.name)
    from raftlog.actors.cluster import launch

    with errors_for_cluster(options.name):
        bootstrap = launch.start(options)
    log = connect.cache_and_open(msgspec.structs.replace(bootstrap, transport=Environment.read().transport))
    if options.tls is not None:
        log.alter_security({"tls": "required"})
    return log


def checked_options(options: StartOptions) -> StartOptions:
    """Complete the options from the options file, and check them."""
    options = with_options_file(options)
    _check_options(options)
    return options


def _check_options(options: StartOptions) -> None:
    """Reject invalid options before Ray is started, and warn about options that are probably mistakes."""
    if options.tls not in (None, "auto"):
        raise ConfigError(f"tls must be 'auto' or None, got {options.tls!r}")
    name: object = options.name
    if not isinstance(name, str):
        raise ConfigError(f"name (the first argument, the cluster's name) must be a string, got {name!r}")
    if options.brokers:
        check_count(options.brokers, "brokers")
    check_count(options.brokers_per_node, "brokers_per_node")

    incompatible_with_recover_only = ("new", "ephemeral", "take_over", "cut", "move_archive")
    conflicting = (
        next(filter(options.is_set, incompatible_with_recover_only), None) if options.recover_only else None
    )
    if conflicting:
        raise ConfigError(f"recover_only cannot be combined with {conflicting}")
    if options.upgrade and (conflicting := next(filter(options.is_set, ("new", "ephemeral", "cut")), None)):
        raise ConfigError(
            f"upgrade applies to existing data on disks, and cannot be combined with {conflicting}"
        )

    if "/" in name:
        logger.warning(
            "%r is used as the cluster's name; if you meant a path or URL, pass it as data_dir or archive",
            redact_address(name),
        )
    # Do not warn if the directory merely comes from RAFTLOG_DATA_DIR.
    if options.ephemeral and options.data_dir and Path(options.data_dir) != Environment.read().data_dir:
        logger.warning(
            "an ephemeral cluster keeps nothing in %s: its data is deleted when it stops", options.data_dir
        )


def _check_environment(call: str, name: str) -> None:
    """Check that ``start`` or ``shutdown`` (named by ``call``) acts on the cluster that ``connect`` would
    use.

    Environment variables can point ``connect`` to another cluster. For RAFTLOG_CLUSTER, only a warning is
    logged.

    Raises:
        ConfigError: RAFTLOG_SERVERS is set.
    """
    environment = Environment.read()
    servers = environment.servers
    if servers:
        raise ConfigError(
            f"RAFTLOG_SERVERS names a cluster at {redact_address(servers)}, but {call}() works only on the "
            "local Ray cluster",
            hint="call raftlog.connect() to use that cluster, or unset the variable to use a local one",
        )
    if name == "default" and environment.cluster != "default":
        logger.warning(
            "%s() acts on cluster 'default', not on %r; RAFTLOG_CLUSTER applies only to connect()",
            call,
            environment.cluster,
        )


def shutdown(name: str = "default", force: bool = False) -> None:
    """Stop a cluster and close this process's Logs for it. See :func:`raftlog.shutdown`."""
    if is_deployed():
        raise ConfigError(
            "a deployed program cannot shut down a cluster",
            hint=f"use {shell_command('raftlog shutdown', cluster=name)} instead",
        )
    _check_environment("shutdown", name)
    from raftlog.actors.cluster import launch

    # The connections of this process itself do not prevent the shutdown.
    launch.stop(name, force, (process_client_id(),))
    connect.close_logs_of(name)
