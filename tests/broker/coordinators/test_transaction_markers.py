"""Transaction markers are batched into shared requests."""

import asyncio
from types import SimpleNamespace

from raftlog.broker.coordinators.transaction_markers import TransactionMarkers
from raftlog.net.rpc_transactions import MarkerRow, WriteMarkersResponse


def test_markers_of_one_loop_iteration_share_a_request_per_partition_up_to_a_limit():
    requests, written, tasks = [], [], []

    async def send_to_broker(broker_id, request, *, timeout):
        requests.append([row.partition for row in request.markers])
        return WriteMarkersResponse([None] * len(request.markers))

    async def main():
        host = SimpleNamespace(
            image=SimpleNamespace(topic_by_id=lambda _: SimpleNamespace(partitions=[None, None])),
            router=SimpleNamespace(choose_broker=lambda _: 1, send_to_broker=send_to_broker),
            spawn=lambda work: tasks.append(asyncio.create_task(work)),
        )
        markers = TransactionMarkers(host, find_participant=None)
        for partitions in ([1, *[0] * 1_002, 1], [0]):
            for partition in partitions:
                markers.send(MarkerRow(b"t" * 16, partition, 7, 0, 1, True), written.append, lambda: True)
            await asyncio.gather(*tasks)

    asyncio.run(main())
    assert requests == [[1, 1], [0] * 1_000, [0, 0], [0]]
    assert written == [None] * 1_005
