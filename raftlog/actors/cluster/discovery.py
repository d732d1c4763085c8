"""Finds a running cluster and its actors, and calls them.

Every client may need this module, so it must not import ``launch`` or any other module that starts a cluster.
Those modules use the client themselves, so importing them here would create an import cycle through most of
the client's modules.
"""

import contextlib
import time
from collections.abc import Callable
from typing import Any, Final

import ray
from ray.exceptions import ActorUnavailableError, GetTimeoutError, RayActorError, RayTaskError

from raftlog.actors.broker import find_broker
from raftlog.actors.cluster.start_status import FailedAttempt
from raftlog.actors.delegate import runs_version_1, version_1_error
from raftlog.actors.options import NAMESPACE, Actor, metadata_name
from raftlog.actors.ray_connection import attach_ray, last_line
from raftlog.actors.waiting import waiting_for
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.errors import NotRunning, RaftlogError
from raftlog.util.commands import for_cluster

_CALL_TIMEOUT_S: Final = 5.0
_PAUSE_CHECK_INTERVAL_S: Final = 2.0
_POLL_S: Final = 0.1


def find(name: str = "default", timeout: float = 30.0) -> Bootstrap:
    """Find a running cluster, and return the information needed to connect to it. This never starts Ray.

    Raises:
        NotRunning: Ray or the cluster is not running, or the cluster did not respond within ``timeout``
            seconds.
    """
    attach_ray()
    with waiting_for(f"the metadata actor of cluster {name!r}"):
        return _find(name, timeout)


def _find(name: str, timeout: float) -> Bootstrap:
    """Ask the cluster's metadata actor how to connect, and retry for ``timeout`` seconds while it does not
    respond.
    """
    deadline = time.monotonic() + timeout
    while True:
        _check_attached_to_ray()
        actor = metadata_actor(name)
        remaining_s = deadline - time.monotonic()
        call_timeout_s = max(min(remaining_s, _CALL_TIMEOUT_S), _POLL_S)

        try:
            bootstrap: Bootstrap = call_actor(actor, "bootstrap", timeout=call_timeout_s)
            return bootstrap
        except RaftlogError as error:
            # A metadata actor can exist without a cluster: the cluster was shut down on purpose, or an
            # automatic start is still waiting for the nodes. Report both cases as NotRunning.
            is_shut_down = error.details.get("is_shut_down", False)
            if is_shut_down or FailedAttempt.of(error) is FailedAttempt.AUTOMATIC:
                raise _waiting_error(name, error, is_shut_down=is_shut_down) from None
            raise
        except (RayActorError, GetTimeoutError) as error:
            if remaining_s <= 0:
                raise _no_response_error(name, timeout, error) from error
            time.sleep(_POLL_S)  # Ray may be restarting the actor


def _waiting_error(name: str, cause: RaftlogError, *, is_shut_down: bool) -> NotRunning:
    """Return the error for a cluster that has a metadata actor, which cannot or must not start it yet."""
    return NotRunning(
        cause.message if is_shut_down else f"cluster {name!r} is waiting to start: {cause.message}",
        hint=cause.hint or "it starts by itself as soon as that is resolved",
        is_waiting=True,
        is_shut_down=is_shut_down,
        awaits_upgrade=cause.details.get("awaits_upgrade", False),
    )


def _no_response_error(name: str, timeout: float, cause: Exception) -> NotRunning:
    message = f"the metadata actor of cluster {name!r} did not respond within {timeout:g} s"
    if isinstance(cause, GetTimeoutError):
        return NotRunning(
            message,
            hint="the actor exists, but is slow or is still starting the cluster: try again, or "
            "check its log on Ray's head node",
        )
    return NotRunning(
        f"{message} ({last_line(cause)})",
        hint="Ray will restart the actor: try again, or check Ray's head node",
    )


def broker_actor(name: str, broker_id: int) -> Actor:
    """Return the actor that hosts a broker.

    Raises:
        NotRunning: The broker is not running.
    """
    actor = find_broker(name, broker_id)
    if actor is None:
        raise for_cluster(NotRunning(f"broker {broker_id} of cluster {name!r} is not running"), name)
    return actor


def metadata_actor(name: str) -> Actor:
    """Return the metadata actor of a cluster.

    Raises:
        NotRunning: No cluster with this name is running.
        IncompatibleVersion: raftlog 1.x has started the cluster.
    """
    actor = find_metadata_actor(name)
    if actor is None:
        raise for_cluster(
            NotRunning(f"no raftlog cluster {name!r} on this Ray cluster", is_absent=True), name
        )
    if runs_version_1(actor):
        raise version_1_error(name)
    return actor


def find_metadata_actor(name: str) -> Actor | None:
    """Return the metadata actor of a cluster, whichever release has created it, or None if there is none."""
    try:
        return ray.get_actor(metadata_name(name), namespace=NAMESPACE)
    except ValueError:
        return None


def _check_attached_to_ray() -> None:
    """Raise NotRunning unless this process is attached to Ray.

    Without this check, a Ray call from a background thread would attach the process automatically. If the
    user has left one Ray cluster to join another, that would reconnect the process to the old cluster.
    """
    if not ray.is_initialized():
        raise NotRunning("this process is no longer connected to its Ray cluster")


def call_actor(
    actor: Actor,
    method: str,
    *args: object,
    timeout: float,
    is_timeout_paused: Callable[[], bool] | None = None,
) -> Any:
    """Call a method of an actor's host, and re-raise raftlog's errors without Ray's wrapper.

    The call is retried while Ray restarts the actor. This is safe because all of the actor's methods are
    idempotent.

    Args:
        is_timeout_paused: Called every few seconds. If it returns True, those seconds do not count against
            ``timeout``.
    """
    deadline = time.monotonic() + timeout
    while True:
        _check_attached_to_ray()
        call = actor.call.remote(method, *args)

        try:
            # Wait in short steps, and move the deadline by each step during which the timeout was paused.
            while is_timeout_paused is not None and (began := time.monotonic()) < deadline:
                with contextlib.suppress(GetTimeoutError):
                    return ray.get(call, timeout=min(deadline - began, _PAUSE_CHECK_INTERVAL_S))
                if is_timeout_paused():
                    deadline += time.monotonic() - began
            return ray.get(call, timeout=max(deadline - time.monotonic(), 0.1))
        except GetTimeoutError:
            call.future()  # Ray prints the traceback of a failed call whose result is never requested.
            raise
        except ActorUnavailableError:
            if time.monotonic() >= deadline:
                raise
            time.sleep(_POLL_S)
        except RayTaskError as error:
            cause = error.cause
            if isinstance(cause, RaftlogError):
                raise cause from None
            raise
