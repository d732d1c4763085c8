"""A native and a Kafka producer that write all the time, and the check that their records are in the log."""

from __future__ import annotations

import json
import shutil
import time
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from tests.kubernetes.programs.client import PARTITIONS, TOPIC
from tests.kubernetes.rig import cache, images, machines
from tests.kubernetes.rig.kubectl import apply, kubectl, pods
from tests.kubernetes.rig.machines import until

KINDS = ("native", "kafka")
USER = "admin"
_FOLDER = machines.STATE / "producers"


class Outcome(NamedTuple):
    """What a producer has learned about one record. A record with an error may be in the log or not."""

    value: str
    partition: int
    offset: int | None
    sent: float
    seconds: float
    error: str | None


class Record(NamedTuple):
    value: str
    partition: int
    offset: int


def start(password: str, *, authorities: str = "", image: str = images.CURRENT) -> None:
    """Start the producers' pods. They never restart, so each client has to reconnect by itself.

    With ``authorities``, which are certificates in PEM, the producers use TLS.
    """
    shutil.rmtree(_FOLDER, ignore_errors=True)
    _FOLDER.mkdir()
    _FOLDER.chmod(0o777)
    shutil.copy(cache.ROOT / "tests/kubernetes/programs/client.py", _FOLDER)
    if authorities:
        (_FOLDER / "ca.pem").write_text(authorities)
    resume(password, image=image)


def stop() -> None:
    kubectl("delete", "pods", "--selector=app=producer")


def resume(password: str, *, image: str = images.CURRENT) -> None:
    """Start new pods for the producers. The outcomes of the previous pods are kept, and are checked too."""
    environment = {"LOGIN": USER, "PASSWORD": password, "PYTHONPATH": "/kafka"}
    if (_FOLDER / "ca.pem").exists():
        environment["RAFTLOG_CA_FILE"] = "/producers/ca.pem"
    apply(*(_pod(kind, image, environment) for kind in KINDS))
    wait_for_progress()


def are_running() -> bool:
    return sum(pod.is_running for pod in pods("app=producer")) == len(KINDS)


def wait_for_progress(kinds: Sequence[str] = KINDS) -> None:
    """Wait until each producer has sent a new record to every partition, and has had it acknowledged."""
    now = time.time()

    def have_progressed() -> bool:
        assert not any(_FOLDER.glob("*.ended")), "a producer has ended; see its pod's log"
        return all(
            len({each.partition for each in outcomes(kind, since=now) if not each.error}) == PARTITIONS
            for kind in kinds
        )

    until("the producers write to every partition", have_progressed, every_s=0.5)


def outcomes(kind: str, since: float = 0.0) -> list[Outcome]:
    """Return the outcomes of the records that a producer has sent since a time."""
    path = _FOLDER / f"{kind}.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []  # The last line may be incomplete.
    return [outcome for line in lines if (outcome := Outcome(**json.loads(line))).sent >= since]


def read(topic: str) -> list[Record]:
    """Return the committed records of a topic, as a new client outside Ray reads them."""
    output = kubectl("exec", "producer-native", "--", "python", "/producers/client.py", "read", topic)
    return [Record(*record) for record in json.loads(output)]


def check_records() -> int:
    """Check that each acknowledged record is at its offset, and that no record is in the log twice.

    Returns:
        The number of acknowledged records.
    """
    acknowledged = [each for kind in KINDS for each in outcomes(kind) if not each.error]
    records = read(TOPIC)
    twice = [value for value, count in Counter(each.value for each in records).items() if count > 1]
    assert not twice, f"{len(twice)} records are in the log more than once: {twice[:10]}"
    found = {record.value: record for record in records}
    lost = [each for each in acknowledged if each.value not in found]
    assert not lost, f"{len(lost)} of {len(acknowledged)} acknowledged records are lost: {lost[:10]}"
    moved = [
        (each, record)
        for each in acknowledged
        # librdkafka reports no offset for a record whose first acknowledgement was lost.
        if (record := found[each.value]).partition != each.partition
        or each.offset not in (record.offset, None)
    ]
    assert not moved, f"{len(moved)} records are not where they were acknowledged: {moved[:10]}"
    return len(acknowledged)


def _pod(kind: str, image: str, environment: dict[str, str]) -> dict:
    script = f"python /producers/client.py {kind} >> /producers/{kind}.jsonl; touch /producers/{kind}.ended"
    folders = {"producers": _FOLDER, "kafka": cache.KAFKA_CLIENT}
    container = {
        "name": "producer",
        "image": image,
        "command": ["sh", "-c", script],
        "env": [{"name": name, "value": value} for name, value in environment.items()],
        "volumeMounts": [{"name": name, "mountPath": f"/{name}"} for name in folders],
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": f"producer-{kind}", "labels": {"app": "producer"}},
        "spec": {
            "nodeName": machines.STEADY_NODE,
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "containers": [container],
            "volumes": [{"name": name, "hostPath": {"path": str(path)}} for name, path in folders.items()],
        },
    }
