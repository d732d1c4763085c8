"""Today's code reads everything that the first release could read from its data."""

import asyncio
import base64
from pathlib import Path
from typing import Any

import pytest
from contents import contents
from released import unpack
from typer.testing import CliRunner
from waiting import PATIENCE_S, until

import raftlog
from raftlog.cli.main import app
from raftlog.client.cluster.cluster_client import Bootstrap, ClusterClient
from raftlog.config import BrokerConfig
from raftlog.net.network import real_runtime
from raftlog.net.rpc_records import ProducePartition, ProduceRequest
from raftlog.record.batch import BatchHeader
from raftlog.storage import real_disk
from raftlog.testing import LocalCluster

CENTURY_MS = 100 * 365 * 24 * 3600 * 1000
NOTHING_EXPIRES = BrokerConfig(
    offsets_retention_ms=CENTURY_MS, producer_expiry_ms=CENTURY_MS, transactional_id_expiry_ms=CENTURY_MS
)
"""The fixtures age with every day, so these settings keep them from expiring."""


@pytest.mark.quick_cases("running")
@pytest.mark.parametrize("name", ["stopped", "running"])
def test_released_data_is_read_completely(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data_dir = tmp_path / "data"
    manifest = unpack(name, data_dir)
    # Use the boot id of the machine that wrote the data, so that the brokers see a process crash, not a
    # reboot.
    if name == "running":
        boot_id = tmp_path / "boot_id"
        boot_id.write_text(manifest["boot_id"])
        monkeypatch.setattr(real_disk, "_BOOT_ID_PATH", boot_id)
    verify(data_dir)

    expected = manifest["contents"]
    with LocalCluster(
        manifest["brokers"], data_dir=data_dir, config=NOTHING_EXPIRES, upgrade=True
    ) as cluster:
        log = cluster.log
        if name == "running":
            check_stream(log, data_dir / "acknowledged")
        found = contents(log)
        for part in ("topics", "all", "committed"):
            found[part].pop("stream", None)
        assert found == expected

        for topic, batch in manifest["sent"].items():
            if topic in expected["all"]:
                data = base64.b64decode(batch["batch"])
                count = BatchHeader.parse(data).record_count
                offsets = [record[1] for record in expected["all"][topic] if record[0] == batch["partition"]]
                again = asyncio.run(send_again(cluster.bootstrap, topic, batch["partition"], data))
                assert again == offsets[-count], topic
        after = write_on(log, expected)
    with LocalCluster(manifest["brokers"], data_dir=data_dir, config=NOTHING_EXPIRES) as cluster:
        assert contents(cluster.log) == after


def verify(data_dir: Path) -> None:
    """Assert that ``raftlog verify`` finds no damage on any of the three brokers."""
    result = CliRunner().invoke(app, ["verify", str(data_dir)])
    assert result.exit_code == 0, result.output
    assert result.stdout.count("no damage found") == 3


def check_stream(log: raftlog.Log, acknowledged: Path) -> None:
    """Assert that the topic "stream" has every acknowledged record, without gaps."""
    last = int(acknowledged.read_text().split()[-1])
    with log.consumer("stream") as consumer:
        values = [int(record.value) for record in consumer.records(until="end")]
    assert values == list(range(len(values)))
    assert len(values) > last > 0


async def send_again(bootstrap: Bootstrap, topic: str, partition: int, batch: bytes) -> int:
    """Resend a batch, as a producer does after a lost response, and return the base offset in the
    response.
    """
    client = ClusterClient(real_runtime(), bootstrap, "test")
    try:
        view = await client.partition(topic, partition, timeout=PATIENCE_S)
        request = ProduceRequest([ProducePartition(view.topic_id, partition)])
        answer, _ = await client.call_leader(view, request, (batch,), timeout=PATIENCE_S)
        return answer.batches[0].base_offset
    finally:
        await client.close()


def write_on(log: raftlog.Log, before: dict[str, Any]) -> dict[str, Any]:
    """Continue producing, consuming and writing transactions on the old data, and return the resulting
    contents.
    """
    for topic in before["all"]:
        with log.producer() as producer:
            producer.send(topic, b"new", partition=0).result(PATIENCE_S)
    with log.producer(transactional_id="open") as producer, producer.transaction() as txn:
        txn.send("accounts", b"after the open one", partition=0)
    with log.consumer("lz4", "zstd", group="readers") as consumer:
        begun = {}
        for record in consumer.records(until="end"):
            begun.setdefault((record.topic, record.partition), record.offset)
        consumer.commit()
    committed = {(topic, partition): offset for topic, partition, offset, _ in before["groups"]["readers"]}
    assert begun.items() <= committed.items()
    until(
        "all transactions have ended",
        lambda: all(each.state.startswith("complete") for each in log.transactions()),
    )
    after = contents(log)
    for topic, records in before["all"].items():
        new = [record[4] for record in after["all"][topic] if record not in records]
        assert new == ["new", "after the open one"][: 1 + (topic == "accounts")], topic
    assert after["open"] == []
    values = [record[4] for record in after["committed"]["accounts"]]
    assert "after the open one" in values
    assert "open" not in values
    return after


@pytest.mark.slow
def test_records_around_a_malformed_batch_are_readable(tmp_path: Path) -> None:
    manifest = unpack("malformed", tmp_path)
    with LocalCluster(manifest["brokers"], data_dir=tmp_path, upgrade=True) as cluster:
        log = cluster.log
        with log.consumer("whole") as consumer:
            assert [record.value for record in consumer.records(until="end")] == [
                b"%d" % n for n in range(10)
            ]
        for partition in range(2):
            place = ("broken", partition)
            with log.consumer(assign=[place]) as consumer:
                assert [record.value for record in consumer.poll(PATIENCE_S, max_records=3)] == [
                    b"before %d" % n for n in range(3)
                ]
                consumer.seek(place, 5)
                found = [(record.offset, record.value) for record in consumer.records(until="end")]
                assert found == [(5 + n, b"after %d" % n) for n in range(3)]
