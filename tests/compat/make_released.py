"""Creates the data directories in ``released/``. Run it with the release whose data they should contain.

::

    git worktree add ../released 176b72e && make -C ../released setup
    ../released/.venv/bin/python tests/compat/make_released.py

Each directory becomes an archive with the brokers' folders and ``manifest.json``, which records what that
release reads from them. ``released.py`` describes their contents. GNU tar is required, because journals are
sparse files.
"""

import base64
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

from contents import contents

import raftlog
from raftlog.client.producer.accumulator import ProducerBatch
from raftlog.config import BrokerConfig
from raftlog.record.codec import BatchBuilder
from raftlog.testing import LocalCluster

HERE = Path(__file__).parent
CONFIG = BrokerConfig(internal_partitions=2, internal_segment_bytes=64 * 1024)
NOON = 1_700_000_000_000
"""The base of the records' timestamps, in milliseconds since the epoch."""

sent: dict[str, dict[str, Any]] = {}
"""The last batch that was sent to each topic, exactly as it was encoded."""


def remember_batches() -> None:
    """Patch the producer so that it saves each encoded batch in ``sent``."""
    encode = ProducerBatch.encode

    def remember(batch: ProducerBatch, *arguments: Any) -> None:
        encode(batch, *arguments)
        data = base64.b64encode(b"".join(batch.encoded)).decode()
        sent[batch.topic] = {"partition": batch.partition, "batch": data}

    ProducerBatch.encode = remember  # type: ignore[method-assign]


def write_compressed(log: raftlog.Log) -> None:
    """Write one topic per compression type, with keys, headers, tombstones, empty values and out-of-order
    timestamps.
    """
    for compression in ("none", "lz4", "zstd"):
        log.create_topic(compression, partitions=2, config={"max_message_bytes": 1_000_000})
        headers = [("traceparent", b"00-1"), ("empty", b""), ("none", None), ("traceparent", b"\xff\x00")]
        with log.producer(compression=compression) as producer:
            for number in range(40):
                value = None if number % 10 == 7 else b"" if number % 10 == 8 else b"value %d " % number * 4
                producer.send(
                    compression,
                    value,
                    key=None if number % 3 == 0 else b"key %d" % (number % 7),
                    headers=headers[: number % 5],
                    partition=number % 2,
                    timestamp_ms=NOON + number * 1000 - (number % 4) * 5000,
                )
            producer.flush()
            producer.send_batch(compression, [b"in bulk %d" % number for number in range(50)], partition=1)


def write_old(log: raftlog.Log) -> None:
    """Write enough data that retention removes segments."""
    log.create_topic("retained", config={"segment_bytes": 64 * 1024, "retention_bytes": 128 * 1024})
    with log.producer(compression="none", linger_ms=0) as producer:
        for number in range(60):
            value = b"%06d" % number * 1300
            producer.send("retained", value, timestamp_ms=NOON + number).result(30)
    wait_until(lambda: log.describe_topic("retained").partitions[0].start_offset == 36)


def write_settings(log: raftlog.Log) -> None:
    """Write topics that are altered, deleted, recreated, or acknowledged before they are synced."""
    for name in ("deleted", "again"):
        log.create_topic(name)
        with log.producer() as producer:
            producer.send(name, b"gone")
        log.delete_topic(name)
    log.create_topic("again", replication_factor=1)
    log.create_topic("grown", config={"retention_ms": 10**13, "segment_bytes": 1 << 20})
    log.add_partitions("grown", 2, allow_key_reorder=True)
    config = {"flush": "interval", "flush_interval_ms": 50, "unclean_leader_election": True}
    log.create_topic("interval", config=config)
    with log.producer() as producer:
        for name in ("again", "grown", "interval"):
            producer.send_batch(
                name, [b"%s %d" % (name.encode(), number) for number in range(20)], partition=0
            )


def write_groups(log: raftlog.Log) -> None:
    """Commit offsets both as a group member and directly, and delete one group."""
    with log.consumer("lz4", "zstd", group="readers") as consumer:
        for _ in range(3):
            consumer.poll(timeout=10.0, max_records=20)
        consumer.commit()
    log.commit_offsets("by-hand", {("none", 0): (7, "a note"), ("none", 1): 3})
    log.commit_offsets("forgotten", {("none", 0): 1})
    log.delete_group("forgotten")


def write_transactions(log: raftlog.Log, abandoned: raftlog.Log) -> None:
    """Write committed transactions with offsets, an aborted one, and one that its producer leaves open."""
    log.create_topic("accounts", partitions=2)
    with (
        log.consumer("none", group="copy") as consumer,
        log.producer(transactional_id="copier") as producer,
    ):
        for _ in range(3):
            found = consumer.poll(timeout=10.0, max_records=10)
            with producer.transaction() as txn:
                for each in found:
                    txn.send("accounts", each.value, key=each.key)
                txn.send_offsets(consumer)
        txn = producer.transaction().begin()
        txn.send("accounts", b"aborted", partition=0)
        producer.flush()
        txn.abort()
    with log.producer(transactional_id="ended") as producer, producer.transaction() as txn:
        txn.send("accounts", b"ended", partition=1)
    producer = abandoned.producer(transactional_id="open", transaction_timeout_ms=15 * 60_000)
    txn = producer.transaction().begin()
    txn.send("accounts", b"open", partition=0)
    producer.flush()
    states = {"ongoing", "complete_commit", "complete_abort", "empty"}
    wait_until(lambda: {each.state for each in log.transactions()} <= states)
    steady(lambda: [(each.state, each.epoch) for each in log.transactions()])


def write_malformed(log: raftlog.Log) -> None:
    """Write malformed batches by interrupting ``send`` after the codec has a record but before it
    is counted.
    """
    log.create_topic("broken", partitions=2)
    log.create_topic("whole")
    for partition, compression in enumerate(("none", "lz4")):
        with log.producer(compression=compression) as producer:
            producer.send_batch("broken", [b"before %d" % number for number in range(3)], partition=partition)
            producer.flush()
        with log.producer(compression=compression, linger_ms=10_000) as producer:
            for number in range(2):
                producer.send("broken", b"good %d " % number * 4, partition=partition)
            sys.settrace(interrupt_append)
            try:
                producer.send("broken", b"interrupted " * 4, partition=partition)
            except KeyboardInterrupt:
                pass
            else:
                raise AssertionError("nothing was interrupted")
            finally:
                sys.settrace(None)
        with log.producer(compression=compression) as producer:
            producer.send_batch("broken", [b"after %d" % number for number in range(3)], partition=partition)
    with log.producer() as producer:
        producer.send_batch("whole", [b"%d" % number for number in range(10)])


def interrupt_append(frame: FrameType, event: str, argument: Any) -> Any:
    """A trace function that raises KeyboardInterrupt on the line after a record is passed to the codec."""
    if frame.f_code is not BatchBuilder.append.__code__:
        return None

    def step(frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line" and "pairs" in frame.f_locals and "offset" not in frame.f_locals:
            lines = Path(frame.f_code.co_filename).read_text().splitlines()
            if lines[frame.f_lineno - 1].strip() == "offset = self.count":
                raise KeyboardInterrupt
        return step

    return step


def wait_until(condition: Callable[[], bool]) -> None:
    """Wait up to a minute for a condition."""
    until = time.monotonic() + 60
    while not condition():
        if time.monotonic() > until:
            raise TimeoutError(str(condition))


def steady(look: Callable[[], object]) -> None:
    """Wait until the result of ``look`` has not changed for two seconds."""
    seen, since = look(), time.monotonic()
    while time.monotonic() < since + 2:
        if (now := look()) != seen:
            seen, since = now, time.monotonic()


def run(kind: str, folder: Path) -> None:
    """Write one cluster's data, with the brokers running in this process."""
    remember_batches()
    brokers = 1 if kind == "malformed" else 3
    cluster = LocalCluster(brokers, data_dir=folder, config=CONFIG).start()
    log, abandoned = cluster.log, raftlog.Log(cluster.bootstrap)
    manifest: dict[str, Any] = {"brokers": brokers}
    if kind == "malformed":
        write_malformed(log)
    else:
        write_compressed(log)
        write_settings(log)
        write_groups(log)
        write_transactions(log, abandoned)
        write_old(log)
        manifest |= {"sent": sent, "contents": contents(log)}
    manifest["boot_id"] = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    (folder / "manifest.json").write_text(json.dumps(manifest, indent=1))
    if kind == "running":
        write_on(log, folder / "acknowledged")
    cluster.stop()
    os._exit(0)  # Exit without cleanup, so that the abandoned producer does not end its transaction.


def write_on(log: raftlog.Log, path: Path) -> None:
    """Write numbers until the process is killed, and log acknowledged ones to a file."""
    log.create_topic("stream")
    with path.open("wb", buffering=0) as acknowledged, log.producer(linger_ms=0) as producer:
        number = 0
        while True:
            delivery = producer.send("stream", b"%d" % number)
            if number % 7 == 0:
                delivery.result(30)
                acknowledged.write(b"%d\n" % number)
            number += 1


def make(kind: str) -> None:
    """Create the archive of one kind of data directory."""
    with tempfile.TemporaryDirectory() as scratch:
        folder, copy = Path(scratch, "live"), Path(scratch, kind)
        folder.mkdir()
        process = subprocess.Popen([sys.executable, __file__, kind, str(folder)])
        if kind == "running":
            acknowledged = folder / "acknowledged"
            wait_until(lambda: acknowledged.exists() and acknowledged.stat().st_size > 500)
            # Freeze all threads, so that the copy is a consistent snapshot.
            process.send_signal(signal.SIGSTOP)
            subprocess.run(["cp", "-r", "--sparse=always", folder, copy], check=True)
            process.kill()
            process.wait()
        else:
            if process.wait():
                raise SystemExit(f"{kind}: the cluster failed")
            shutil.move(folder, copy)
        archive = HERE / "released" / f"{kind}.tar.xz"
        command = ["tar", "--sparse", "--hole-detection=raw", "--format=gnu", "--owner=0", "--group=0"]
        command += ["--exclude=LOCK", "--sort=name", "-C", str(copy), "-cf", "-", "."]
        data = subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout
        archive.write_bytes(
            subprocess.run(["xz", "-9e"], input=data, check=True, stdout=subprocess.PIPE).stdout
        )
        print(f"{archive.name}: {archive.stat().st_size:,} bytes")


if __name__ == "__main__":
    if len(sys.argv) == 3:
        run(sys.argv[1], Path(sys.argv[2]))
    else:
        for each in sys.argv[1:] or ("stopped", "running", "malformed"):
            make(each)
