"""Starts a broker on a data directory."""

import asyncio
from functools import partial

from raftlog.broker.broker import Broker, BrokerPlace
from raftlog.broker.metadata.metadata_replica import bootstrap_metadata_replica
from raftlog.broker.requests.dispatcher import RequestDispatcher
from raftlog.config import BrokerConfig
from raftlog.net.network import Runtime
from raftlog.storage.config import StorageConfig
from raftlog.storage.disk import Disk
from raftlog.storage.identity import store_identity
from raftlog.storage.recovery.replicas import Progress
from raftlog.storage.recovery.start_checks import check_metadata_replica, load_startable_identity
from raftlog.storage.store import BrokerStore


async def start_broker(
    runtime: Runtime,
    disk: Disk,
    *,
    config: BrokerConfig | None = None,
    place: BrokerPlace | None = None,
    storage: StorageConfig | None = None,
    progress: Progress | None = None,
    broker_class: type[Broker] = Broker,
    watches_stalls: bool = True,
) -> Broker:
    """Recover the data in a bootstrapped data directory, and start serving.

    See :mod:`raftlog.broker.bootstrap.founding` for how a directory is bootstrapped.

    Args:
        watches_stalls: False if the caller has further steps that block the event loop. It then has to call
            ``broker.liveness.stalls.begin`` after them.

    Raises:
        DataDirError: The directory was not bootstrapped, is locked by another process, belongs to another
            broker, is damaged, or is an old copy.
    """
    identity = await load_startable_identity(disk)
    store = await BrokerStore.open(
        disk,
        storage or StorageConfig(),
        disk_id=identity.disk_id,
        progress=progress,
        check=partial(check_metadata_replica, identity),
    )

    try:
        await bootstrap_metadata_replica(identity, store)
        # The incarnation (broker epoch) tells this run from earlier ones. Store it before any peer can see
        # it, so that no later run uses the same number.
        identity = identity.next_incarnation()
        await store_identity(disk, identity)
        broker = broker_class(
            runtime,
            disk,
            identity,
            store,
            config or BrokerConfig(),
            place or BrokerPlace(),
            RequestDispatcher,
        )
        await broker.begin()
    except Exception, asyncio.CancelledError:
        await store.close()
        raise

    if watches_stalls:
        broker.liveness.stalls.begin(broker.broker_id)
    return broker
