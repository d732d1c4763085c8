"""Records in Ray that a cluster is waiting for the nodes with its data.

While a cluster is awaited, empty disks do not mean that its data is lost, so a start may only recover it. The
record is in Ray's key-value store rather than in the metadata actor, because every ``raftlog.start`` replaces
a waiting actor. A second program that starts at that moment would otherwise find no sign of the wait.
"""

import contextlib
from collections.abc import Iterator
from typing import Final

import msgspec
from ray.exceptions import RayError
from ray.experimental import internal_kv

from raftlog.actors.cluster_spec import ClusterSpec
from raftlog.errors import Busy

_NAMESPACE: Final = b"raftlog"


def _key(name: str) -> bytes:
    return f"awaited-json/{name}".encode()


@contextlib.contextmanager
def _ray_errors_as_busy() -> Iterator[None]:
    try:
        yield
    except (RayError, OSError) as error:
        raise Busy(f"cannot access Ray's key-value store: {error}") from error


def add(spec: ClusterSpec, *, overwrite: bool = False) -> None:
    """Record that the cluster is waiting for the nodes with its data.

    The record also stores the arguments for starting the cluster once those nodes have joined.
    """
    automatic = msgspec.structs.replace(spec.without_one_time_options(), recover_only=True, is_automatic=True)
    with _ray_errors_as_busy():
        internal_kv._internal_kv_put(
            _key(spec.name), msgspec.json.encode(automatic), overwrite, namespace=_NAMESPACE
        )


def find(name: str) -> ClusterSpec | None:
    """Return the arguments for starting a cluster that is waiting for its nodes, or None if it is not
    waiting.
    """
    with _ray_errors_as_busy():
        stored = internal_kv._internal_kv_get(_key(name), namespace=_NAMESPACE)
    if not stored:
        return None

    return msgspec.json.decode(stored, type=ClusterSpec)


def remove(name: str) -> None:
    """Record that the cluster is no longer waiting for the nodes with its data."""
    with _ray_errors_as_busy():
        internal_kv._internal_kv_del(_key(name), namespace=_NAMESPACE)


def allows_empty_disks(spec: ClusterSpec) -> bool:
    """Return whether a start that a user has requested may create or restore a cluster on empty disks."""
    if spec.recover_only:
        return False
    if spec.accepts_lost_disks or spec.ephemeral:
        return True
    awaited = find(spec.name)
    # Do not start on empty disks if an earlier start is still waiting for the nodes with the cluster's data.
    # ``asked_by`` identifies a ``raftlog.start`` call, so equal values mean that the wait belongs to the
    # current call, not to an earlier one.
    return awaited is None or awaited.asked_by == spec.asked_by
