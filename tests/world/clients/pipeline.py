"""Uses ``log.process`` to copy each record of a topic to another topic exactly once."""

from raftlog.record.types import Record
from tests.published.client import Client
from tests.published.plain_clients import value_of
from tests.world.clients.trying import trying


def copy(record: Record) -> bytes:
    return value_of(record).encode()


def processor(client: Client, source: str, target: str, group: str) -> None:
    """Run a ``log.process`` worker, and restart it after an error."""

    def process() -> None:
        settings = {"batch_records": 50, "transaction_timeout_ms": 10_000}
        with client.log.process(source, target, group, copy, **settings) as processing:  # type: ignore[arg-type]
            while not client.over.wait(0.3):
                if processing.done():
                    processing.wait()  # This raises the error that stopped the worker.

    while not client.over.is_set():
        trying(client, process)
