"""Attaches this process to Ray, with quick and clear errors where Ray itself would keep retrying."""

import atexit
import contextlib
import logging
import os
import re
import socket
import time
from collections.abc import Collection
from typing import Any, Final

import ray
from ray.exceptions import (
    AuthenticationError,
)

from raftlog.actors import uv_hook
from raftlog.actors.ray_internals import ray_private, warn_about_changed_api
from raftlog.actors.waiting import waiting_for
from raftlog.client.admin.readiness import is_of_this_machine
from raftlog.errors import ConfigError, NoRay
from raftlog.util.raylets import check_sockets

logger = logging.getLogger("raftlog.actors")

_POLL_S: Final = 0.1
_HEAD_TIMEOUT_S: Final = 20.0
"""How long to wait for the head node of a Ray cluster, which may be restarting."""
_RESPONSE_TIMEOUT_S: Final = 5.0
"""The timeout for connecting to Ray's head node, and for its first response."""
_CLIENT_SERVER_ATTEMPTS: Final = 3
_CLIENT_SERVER_DIED: Final = "Starting Ray client server failed"
"""The part of Ray's error that distinguishes this failure from others, such as an invalid ``runtime_env``."""
_HTTP2_SETTINGS: Final = bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
"""An empty SETTINGS frame, which is a valid first frame for both sides of an HTTP/2 connection (RFC 9113,
section 3.4).
"""
_HTTP2_HELLO: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _HTTP2_SETTINGS
_HOST_AND_PORT: Final = re.compile(r"[^/]+:\d+")
"""Matches a RAY_ADDRESS of the form "host:port", as opposed to "auto" or a URL."""

# The byte of an HTTP/2 frame that holds its type.
_FRAME_TYPE: Final = slice(3, 4)


def attach_or_start_ray() -> None:
    """Attach to the Ray cluster at RAY_ADDRESS or on this machine. If neither exists, start a local one.

    Raises:
        NoRay: The Ray cluster at RAY_ADDRESS did not respond.
    """
    try:
        _attach()
    except NoRay:
        if os.environ.get("RAY_ADDRESS"):
            raise
    else:
        return
    logger.info("no Ray cluster found: starting a local one")  # outside `except`, so errors do not chain
    # The workers of a local Ray use this program's Python, so they do not need uv to get its packages.
    with waiting_for("a local Ray cluster to start", is_routine=True), uv_hook.turned_off():
        ray.init(address="local", include_dashboard=False)


def attach_ray(log_to_driver: bool = True, *, may_launch: bool = True) -> None:
    """Attach to the Ray cluster at RAY_ADDRESS or on this machine, without ever starting one.

    Args:
        log_to_driver: Show the output of tasks and actors, including the user's own.
        may_launch: Whether this process may launch actors or tasks. If it only calls existing actors, it
            attaches without Ray's hook for uv, which would upload the working directory.

    Raises:
        NoRay: No Ray cluster is running, or it did not respond.
    """
    if not ray.is_initialized():
        _attach(may_launch=may_launch, logging_level=logging.WARNING, log_to_driver=log_to_driver)
        if not log_to_driver:
            atexit.register(ray.shutdown)  # Ray's own handler first waits 0.5 s for the output of actors


def ray_address() -> str | None:
    """Return the address of the Ray cluster to which this process is attached, or None if it is not
    attached.
    """
    if not ray.is_initialized():
        return None
    address: str = ray.get_runtime_context().gcs_address
    return address


def _wait_for_ray_head(address: str, description: str, timeout_s: float) -> None:
    """Wait briefly for the head node of a Ray cluster to accept connections, in case it is restarting.

    If nothing listens at the address, Ray itself would retry silently for many minutes, and Ctrl-C would not
    interrupt it.

    Args:
        address: The head node's address, as "host:port".
        description: How to describe the address in messages.
        timeout_s: How long to keep trying.

    Raises:
        NoRay: Nothing accepts connections at the address.
    """
    host, _, port = address.rpartition(":")
    end = time.monotonic() + timeout_s
    with waiting_for(f"the Ray cluster at {description}"):
        while True:
            try:
                with socket.create_connection(
                    (host.strip("[]"), int(port)), timeout=_RESPONSE_TIMEOUT_S
                ) as connection:
                    _check_grpc(connection)
                return
            except OSError as error:
                if time.monotonic() >= end:
                    raise NoRay(f"no Ray cluster responds at {description}: {error}") from error
            time.sleep(_POLL_S)


def _check_grpc(connection: socket.socket) -> None:
    """Raise OSError if the server does not speak gRPC. Ray's default port is also Redis's, so another program
    may be listening.
    """
    if os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true"):
        return
    connection.sendall(_HTTP2_HELLO)
    response = connection.recv(len(_HTTP2_SETTINGS), socket.MSG_WAITALL)
    if response[_FRAME_TYPE] != _HTTP2_SETTINGS[_FRAME_TYPE]:
        raise ConnectionError("a program other than Ray is listening on that port")


def _wait_for_recorded_ray_address() -> str | None:
    """Find the address to which Ray will connect. If it comes from Ray's file, wait until it responds.

    Ray keeps the address of its last cluster in a file, which remains after Ray is killed or the machine
    reboots.

    Returns:
        The address to which Ray will connect, or None if there is none.

    Raises:
        NoRay: The most recently used Ray cluster did not respond.
    """
    try:
        from ray._private.services import find_bootstrap_address, find_gcs_addresses

        local_addresses: Collection[str] = find_gcs_addresses()
        recorded: str | None = find_bootstrap_address(None)
    except ImportError, TypeError:  # Ray has no public API for this; without it, ray.init may take long
        warn_about_changed_api("services.find_gcs_addresses")
        return None

    if len(local_addresses) == 1:
        return next(iter(local_addresses))
    if recorded and _HOST_AND_PORT.fullmatch(recorded):
        was_local = not local_addresses and is_of_this_machine(recorded)
        description = f"{recorded}, the address that Ray last used on this machine"
        _wait_for_ray_head(recorded, description, 0.0 if was_local else _HEAD_TIMEOUT_S)
    return recorded


def _attach(*, may_launch: bool = True, **settings: Any) -> None:
    """Attach to an existing Ray cluster, and raise NoRay if there is none or it does not respond.

    ``may_launch`` says whether this process may launch tasks or actors. ``settings`` go to ``ray.init``.
    """
    # Ray aborts the process if the raylet's socket is missing, and retries for minutes if the head does not
    # respond. Check both first.
    check_sockets()
    env_address = os.environ.get("RAY_ADDRESS")
    address_in_use = env_address or _wait_for_recorded_ray_address()
    if env_address and _HOST_AND_PORT.fullmatch(env_address):
        _wait_for_ray_head(env_address, f"RAY_ADDRESS={env_address}", _HEAD_TIMEOUT_S)

    # Under ``uv run``, a hook in Ray uploads the working directory for the job's workers. Turn it off if this
    # process launches none. Also turn it off if there is no cluster, because Ray runs the hook first, and its
    # failure would hide that.
    hook = contextlib.nullcontext() if may_launch and address_in_use else uv_hook.turned_off()
    what = f"a response from Ray at RAY_ADDRESS={env_address}" if env_address else "a response from Ray"
    try:
        with waiting_for(what, is_routine=True), hook:
            init_ray(address="auto", **settings)
    except ConnectionError as error:  # This includes Ray's AuthenticationError.
        if not address_in_use:
            raise NoRay("no Ray cluster is running on this machine", is_stopped=True) from error
        where = f"RAY_ADDRESS={env_address}" if env_address else address_in_use
        raise _rejection_error(where, error) from error


def _rejection_error(where: str, error: Exception) -> NoRay:
    """Build the error for a Ray cluster that exists, but has not accepted this process."""
    if isinstance(error, AuthenticationError):
        return NoRay(
            f"the Ray cluster at {where} requires a valid authentication token: {last_line(error.message)}",
            hint="set RAY_AUTH_MODE=token, and copy the head's ~/.ray/auth_token or set RAY_AUTH_TOKEN",
        )
    return NoRay(
        f"the Ray cluster at {where} did not respond, or rejected this process's token: {last_line(error)}"
    )


def init_ray(**settings: Any) -> None:
    """Call ``ray.init``, and try again if the server for this Ray Client dies at its start.

    Ray forks a server for each client, and a race sometimes kills it before the client has connected
    (https://github.com/ray-project/ray/issues/63202). Nothing has run on the cluster by then.

    Raises:
        NoRay: The server died in every attempt.
        ConfigError: Ray's hook for uv cannot use the working directory.
    """
    for attempt in range(1, _CLIENT_SERVER_ATTEMPTS + 1):
        try:
            ray.init(**settings)
        except RuntimeError as error:
            if not uv_hook.has_raised(error):
                raise
            raise ConfigError(f"Ray's hook for uv has failed: {error}", hint=uv_hook.HINT) from error
        except ConnectionAbortedError as error:
            if _CLIENT_SERVER_DIED not in str(error):
                raise
            if attempt == _CLIENT_SERVER_ATTEMPTS:
                raise NoRay(
                    f"Ray's head node responds, but its server for this Ray Client died {attempt} times at "
                    f"its start: {last_line(error)}",
                    hint="read that file on the head node, in /tmp/ray/session_latest/logs by default",
                ) from error
            logger.warning("Ray's server for this Ray Client died at its start, so raftlog connects again")
        else:
            return


def last_line(error: BaseException | str) -> str:
    """Return the last line of an error message, because Ray Client puts its server's traceback before it."""
    return next((line.strip() for line in reversed(str(error).splitlines()) if line.strip()), repr(error))


def started_own_ray() -> bool:
    """Return whether this process has started its own local Ray cluster.

    Such a cluster has no other machines, so its brokers can bind to the loopback address. Ray has no public
    API for this. If the answer cannot be determined, the result is False, and brokers bind to their node's
    address.
    """
    node = ray_private("worker", "_global_node")
    return node is not None and bool(node.is_head())
