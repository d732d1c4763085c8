"""The asyncio table, which runs ``client.consumer.table_follower`` on the user's event loop."""

from types import TracebackType
from typing import Any, Self

from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.table_follower import TableFollower
from raftlog.client.consumer.table_view import Format, Rows, TableView
from raftlog.errors import Closed, IncompleteRead
from raftlog.record.types import BatchRange, RecordMetadata, TopicPartition
from raftlog.serde import Serde


class Table(TableView):
    """The asyncio version of :class:`raftlog.Table`, created by :meth:`raftlog.aio.Log.table`.

    Use it with ``async with``, which waits until the topic is loaded. Lookups then need no ``await``.
    """

    def __init__(
        self, cluster: ClusterClient, topic: str, value_deserializer: Any, key_serde: Serde[Any] | None
    ) -> None:
        self._format = Format(topic, value_deserializer, key_serde)
        self._cluster = cluster
        self._follower: TableFollower | None = None
        self._closed = False

    @property
    def topic(self) -> str:
        """The topic's name."""
        return self._format.topic

    @property
    def closed(self) -> bool:
        """Whether the table was closed."""
        return self._closed

    @property
    def _rows(self) -> Rows:
        follower = self._follower
        if follower is not None and follower.error is not None:
            raise follower.error.with_traceback(None)
        if follower is None or not follower.is_loaded:
            raise Closed(
                f"the table {self.topic!r} is not loaded",
                hint="use it in an `async with`, or await table.catch_up() first",
            )
        return follower.rows

    async def _load(self) -> TableFollower:
        if self._closed:
            raise Closed(f"the table {self.topic!r} is closed")
        # A load that a transaction has held back can be repeated once that transaction has ended.
        if self._follower is None or isinstance(self._follower.error, IncompleteRead):
            self._follower = TableFollower(self._cluster, self._format)
        await self._follower.load()
        return self._follower

    async def catch_up(
        self, record: RecordMetadata | BatchRange | None = None, timeout: float | None = 30.0
    ) -> None:
        """Wait until the table is up to date. See :meth:`raftlog.Table.catch_up`."""
        follower = await self._load()
        await follower.catch_up(record, timeout)

    async def lag(self) -> dict[TopicPartition, int]:
        """Return the table's lag in each partition. See :meth:`raftlog.Table.lag`."""
        follower = await self._load()
        return await follower.lag()

    async def close(self) -> None:
        """Stop following the topic. See :meth:`raftlog.Table.close`."""
        self._closed = True
        if self._follower is not None:
            await self._follower.close()

    async def __aenter__(self) -> Self:
        await self._load()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    def __repr__(self) -> str:
        if self._closed:
            state = "closed"
        elif self._follower is not None and self._follower.is_loaded:
            state = f"keys: {self._count_keys()}"
        else:
            state = "not loaded"
        return f"<raftlog.aio.Table {self.topic!r} ({state})>"
