"""Implements ``raftlog.connect``, which finds a cluster, and keeps track of this process's Logs.

Ray and ``raftlog.actors`` are imported only when a cluster is looked up through Ray. Connecting with
``servers`` does not import them at all.
"""

import asyncio
import logging
import os
import re
import threading
from collections.abc import Callable, Hashable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, get_args
from weakref import WeakSet

import msgspec

from raftlog.api.log import Log
from raftlog.client.cluster import ending
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.client.cluster.connections import Connections
from raftlog.client.cluster.handle import FirstError, process_client_id
from raftlog.client.cluster.io_thread import io_thread
from raftlog.client.cluster.process_client import is_attached
from raftlog.client.cluster.transports import network_for, transport_of
from raftlog.client.consumer.offsets import check_timeout
from raftlog.config.environment import Environment, Transport
from raftlog.errors import ConfigError, ConnectionLost, NotRunning, RequestTimeout
from raftlog.net.network import real_runtime
from raftlog.net.tls import CLUSTER_NAME, trust
from raftlog.security.credentials import Credentials, check_credentials
from raftlog.util.names import parse_servers
from raftlog.util.visible import redact_address

logger = logging.getLogger("raftlog.client")

_LOOKUP_TIMEOUT_S: Final = 2.0
_SERVERS_ATTEMPTS: Final = 8
"""How often ``connect`` dials the addresses in ``servers``. A load balancer sends each connection to a random
broker, and may take a while to notice that one of them is down.
"""
_lock = threading.Lock()
_returned_logs: WeakSet[Log] = WeakSet()
"""The Logs that ``start`` and ``connect`` have returned to programs in the Ray cluster."""
_logs: dict[tuple[int, str], Log] = {}
"""The shared Logs that ``log_of`` returns, keyed by (process id, cluster name)."""
_keepers: dict[tuple[int, str], Log] = {}
"""One cached Log per cluster, which serves as a template for the Logs that users get. The key is (process id,
cluster name). ``connect`` derives new Logs from a template without querying Ray, until one of those Logs is
closed.
"""
_ray_addresses: dict[tuple[int, str], str | None] = {}
"""The address of the Ray cluster on which each cluster was found, keyed by (process id, cluster name). The
process may have switched to another Ray cluster since then.
"""


def connect(
    name: str | None = None, timeout: float = 30.0, transport: Transport | None = None, *login: Any
) -> Log:
    """Connect to a running cluster. See :func:`raftlog.connect`.

    ``login`` holds the remaining positional arguments of :func:`find_as_user`.
    """
    bootstrap = find_as_user(name, timeout, transport, *login)
    if bootstrap is not None:
        return Log(bootstrap)

    # The caller is a trusted program inside the Ray cluster.
    name = name or Environment.read().cluster
    keeper = _usable_keeper(name, transport)
    log = cache_and_open(find(name, timeout, transport)) if keeper is None else _new_log_from(keeper)

    # With "auto", the first connection decides between TCP and actor calls. Make it now, so that
    # ``log.transport`` is known and a failure is raised here.
    if log.bootstrap.transport == "auto":
        client = log._connected()
        client.io.call(resolve_transport(client.cluster, timeout))
    return log


def _usable_keeper(name: str, transport: Transport | None) -> Log | None:
    """Return this process's template Log for a cluster, or None if there is none that is still valid.

    Looking a cluster up through Ray is slow, so new Logs are derived from a cached one.
    """
    from raftlog.actors import ray_connection

    key = os.getpid(), name
    with _lock:
        keeper = _keepers.get(key)
        address = _ray_addresses.get(key)
    is_valid = (
        keeper is not None
        and not keeper.closed
        and address == ray_connection.ray_address()
        and (transport is None or keeper.bootstrap.transport == transport)
        and not _is_outdated(keeper)
    )
    return keeper if is_valid else None


def _is_outdated(keeper: Log) -> bool:
    """Return whether the cached cluster has moved, or has been replaced by a new cluster of the same name.

    Ray is queried only if this process has no open connection to the cluster.
    """
    from raftlog.actors.cluster import discovery

    with _lock:
        logs = [keeper, *(log for log in _returned_logs if log._keeper is keeper)]
    if any(log._has_connections() for log in logs):
        return False

    try:
        current = discovery.find(keeper.name, _LOOKUP_TIMEOUT_S)
    except NotRunning:  # keep the cached Log: its handles wait for the cluster to come back
        return False
    return (current.cluster_id, current.addresses) != (keeper.cluster_id, keeper.bootstrap.addresses)


def find_as_user(
    name: str | None,
    timeout: float,
    transport: Transport | None,
    servers: str | Iterable[str] | None = None,
    user: str | None = None,
    password: str | None = None,
    token: str | Callable[[], str] | None = None,
    ca_file: str | Path | None = None,
) -> Bootstrap | None:
    """Find the cluster as an external user, verify the login, and return how to reach the cluster.

    Return None if neither the arguments nor the environment specify servers or credentials. The caller is
    then treated as a trusted program inside the Ray cluster.

    Raises:
        ConfigError, AuthenticationFailed, ConnectionLost, RequestTimeout: See :func:`raftlog.connect`.
    """
    if check_timeout(timeout) is None:
        raise ConfigError("timeout must be the number of seconds allowed for finding the cluster, got None")

    environment = Environment.read()
    has_login_arguments = password is not None or ca_file is not None
    if servers is None and environment.servers:
        servers = environment.servers
        warn_of_unused_name(name, environment)
    user, password, token = _complete_login_from(environment, user, password, token)
    if servers is None and user is None and token is None:
        if not has_login_arguments:
            return None
        raise ConfigError(
            "password= and ca_file= require servers= or user= as well: pass one of these, or omit "
            "password= and ca_file="
        )

    check_credentials(user, password, token)
    authority = _read_ca_certificate(ca_file or environment.ca_file)
    credentials = Credentials(user or "", password or "", _token_as_key(token), authority)

    if servers is None:
        bootstrap = _with_credentials(find(name or environment.cluster, timeout, transport), credentials)
    else:
        bootstrap = _bootstrap_for_servers(servers, name, transport, credentials)

    cluster_id = io_thread().call(log_in_to_any_broker(bootstrap, timeout))
    return msgspec.structs.replace(bootstrap, cluster_id=cluster_id)


def _complete_login_from(
    environment: Environment, user: str | None, password: str | None, token: str | Callable[[], str] | None
) -> tuple[str | None, str | None, str | Callable[[], str] | None]:
    """Return (user, password, token), completed from the environment."""
    # Credentials in the arguments take precedence over a token in the environment.
    if user is None and password is None and token is None:
        token = environment.token
    if token is None:
        user = environment.user if user is None else user
        password = environment.password if password is None else password
    return user, password, token


def _with_credentials(bootstrap: Bootstrap, credentials: Credentials) -> Bootstrap:
    """Replace the secret of a cluster that was found through Ray with a user's credentials.

    Unless the user has given a CA certificate, the brokers are verified with the cluster's own.
    """
    if credentials.authority is None:
        from raftlog.security.authority import Authority

        certificate = Authority(bootstrap.secret).certificate
        credentials = msgspec.structs.replace(credentials, authority=certificate, server_name=CLUSTER_NAME)
    return msgspec.structs.replace(bootstrap, secret=b"", _credentials=credentials)


def _bootstrap_for_servers(
    servers: str | Iterable[str], name: str | None, transport: Transport | None, credentials: Credentials
) -> Bootstrap:
    """Return how to reach the brokers in ``servers`` without Ray. The cluster's id is not known yet."""
    addresses = parse_servers(servers)
    if transport not in (None, "streams"):
        raise ConfigError(f"transport={transport!r} needs Ray and cannot be combined with servers=")
    name = name or ",".join(f"{host}:{port}" for host, port in addresses)
    return Bootstrap(name, cluster_id="", secret=b"", addresses=addresses, _credentials=credentials)


def warn_of_unused_name(name: str | None, environment: Environment) -> None:
    """Warn if the caller named a cluster that will be ignored because RAFTLOG_SERVERS takes precedence."""
    if environment.servers and name not in (None, "default", environment.cluster):
        logger.warning(
            "the cluster name %r is ignored, because RAFTLOG_SERVERS selects the cluster at %s",
            name,
            redact_address(environment.servers),
        )


def _token_as_key(token: Any) -> Any:
    """Return a login token, or a callable that provides tokens, in a form that can be part of a dict key.

    A callable object that provides tokens may be unhashable, but its bound ``__call__`` method is hashable.
    """
    return token if isinstance(token, Hashable) else token.__call__


def _read_ca_certificate(ca_file: str | Path | None) -> bytes | None:
    if ca_file is None:
        return None
    try:
        authority = Path(ca_file).read_bytes()
        trust(authority)
    except ValueError as error:
        raise ConfigError(f"ca_file={str(ca_file)!r} contains no valid certificates in PEM format") from error
    except OSError as error:
        raise ConfigError(f"ca_file={str(ca_file)!r} cannot be read: {error.strerror}") from error
    return authority


async def log_in_to_any_broker(bootstrap: Bootstrap, timeout: float) -> str:
    """Connect and log in to any of the bootstrap brokers, and return the cluster id.

    Raises:
        ConnectionLost, RequestTimeout: No broker responds.
        AuthenticationFailed, IncompatibleVersion: The cluster rejects this client.
    """
    runtime = replace(real_runtime(), network=network_for(bootstrap))
    connections = Connections(
        runtime, bootstrap, client_id=process_client_id(), refresh=None, on_change=lambda: None
    )
    try:
        deadline = asyncio.get_running_loop().time() + timeout
        failures: list[ConnectionLost | RequestTimeout] = []
        # An address in ``servers`` may be a load balancer that sends each connection to a random broker, so
        # another attempt can reach a live one. After a timeout there is no time left for that.
        for _ in range(_SERVERS_ATTEMPTS if bootstrap.servers else 1):
            try:
                connection = await connections.any(deadline=deadline)
                return connection.peer.cluster_id
            except ConnectionLost as error:
                failures.append(error)
            except RequestTimeout as error:
                failures.append(error)
                break
        raise failures[0]
    finally:
        await connections.close()


async def resolve_transport(cluster: ClusterClient, timeout: float) -> None:
    """Resolve the "auto" transport to streams or actor calls, by connecting to any broker.

    Raises:
        ConnectionLost: No broker can be reached with either transport.
    """
    if transport_of(cluster.runtime.network) == "auto":
        await cluster.metadata([], timeout=timeout)


def find(name: str, timeout: float, transport: Transport | None = None) -> Bootstrap:
    """Find a running cluster through Ray.

    Raises:
        NotRunning: No cluster of that name is running.
        ConfigError: ``transport`` is not a valid transport.
    """
    from raftlog.actors.cluster import discovery

    if transport is None:
        transport = Environment.read().transport
    elif transport not in get_args(Transport):
        raise ConfigError(f"transport must be one of {', '.join(get_args(Transport))}, got {transport!r}")
    try:
        return msgspec.structs.replace(discovery.find(name, timeout), transport=transport)
    except NotRunning as error:
        if not re.search(r":\d+$", str(name)):
            raise
        hint = "the first argument is a cluster name; pass addresses as servers= (--servers)"
        raise type(error)(error.message, **error.details | {"hint": hint}) from error


def close_logs_of(name: str) -> None:
    """Close this process's Logs for a cluster that has been shut down."""
    with _lock:
        key = os.getpid(), name
        logs = [log for log in _returned_logs if log.name == name]
        logs += filter(None, (_logs.pop(key, None), _keepers.pop(key, None)))

    for log in logs:
        ending.note_stopped(log.bootstrap.cluster_id)

    # Close every Log even if one of them raises, and then raise the first error.
    first_error = FirstError()
    for log in logs:
        with first_error:
            log.close()
    first_error.reraise()


def cache_and_open(bootstrap: Bootstrap) -> Log:
    """Remember how to reach a cluster that was just found through Ray, and return a new Log for it."""
    from raftlog.actors import ray_connection

    key = (os.getpid(), bootstrap.name)
    address = ray_connection.ray_address()
    # If this process has started Ray, ``ray.shutdown()`` stops the cluster too.
    owns_ray = ray_connection.started_own_ray()
    ending.note_running(bootstrap.cluster_id, is_stopped=lambda: owns_ray and not is_attached())
    with _lock:
        keeper = _keepers.get(key)
        if keeper is None or keeper.closed or keeper.bootstrap != bootstrap:
            keeper = _keepers[key] = Log(bootstrap)
        _ray_addresses[key] = address
    return _new_log_from(keeper)


def _new_log_from(keeper: Log) -> Log:
    """Create a private Log for the caller, and register it so that ``shutdown`` closes it."""
    log = keeper._derive()
    with _lock:
        _returned_logs.add(log)
    return log


def log_of(bootstrap: Bootstrap) -> Log:
    """Return the Log for this cluster that raftlog's internal tasks share within this process."""
    key = os.getpid(), bootstrap.name
    with _lock:
        log = _logs.get(key)
        if (
            log is None
            or log.closed
            or log.cluster_id != bootstrap.cluster_id
            or log.bootstrap.transport != bootstrap.transport
        ):
            log = _logs[key] = Log(bootstrap)
        return log


def _after_fork_in_child() -> None:
    global _lock
    _lock = threading.Lock()  # another thread may have held the lock at the time of the fork


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
