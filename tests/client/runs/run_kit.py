"""A simulated cluster for tests of ``log.run``."""

from raftlog import aio
from raftlog.net.rpc_cluster import DeleteRecordsRequest
from tests.client.transaction_kit import TransactionWorld


class RunWorld(TransactionWorld):
    """A simulated cluster whose invariant checks accept deleted records if a client has requested the
    deletion.
    """

    def log(self, node: str = "app") -> aio.Log:
        def connect(_):
            client = self.cluster.client(node)
            call_leader = client.call_leader

            def announced(view, request, *args, **kwargs):
                if isinstance(request, DeleteRecordsRequest):
                    group = self.cluster.invariants.groups[request.topic_id, request.partition]
                    group.requested_starts.add(request.offset)
                return call_leader(view, request, *args, **kwargs)

            client.call_leader = announced
            return client

        return aio.Log(self.cluster.bootstrap, connect)
