"""Objects that are pickled between processes, which may run different releases during an upgrade.

The last release runs this file too, so its imports use the paths of that release.
"""

from __future__ import annotations

from typing import Any

import raftlog
from raftlog.actors.broker import BrokerInfo, BrokerLaunch
from raftlog.actors.broker_processes import ClusterSpec
from raftlog.broker.bootstrap.founding import FoundingPlan
from raftlog.broker.bootstrap.joining import JoiningPlan
from raftlog.client.cluster.cluster_client import Bootstrap
from raftlog.client.processing.process_loop import Work
from raftlog.client.processing.replacements import WorkerLost
from raftlog.client.processing.supervisor import Report
from raftlog.client.queue.task import NoSuchId, TaskDescription, TaskId
from raftlog.config import BrokerConfig, ProcessConfig, TopicConfig
from raftlog.data.spans import Offsets
from raftlog.deployment.protocol import Instruction, JobIdentity, LoopId, LoopReport, ProgramReport
from raftlog.errors import OffsetOutOfRange, RaftlogError

ADDRESSES = (("127.0.0.1", 9001), ("127.0.0.1", 9002))
SECRET = bytes(range(32))


def travellers() -> dict[str, Any]:
    """Return one sample of each kind of pickled object, by name."""
    place = raftlog.TopicPartition("orders", 1)
    plan = FoundingPlan("id", "name", SECRET, (0, 1, 2))
    bootstrap = Bootstrap("name", "id", SECRET, ADDRESSES)
    config: dict[str, object] = {"heartbeat_ms": 50}
    loop = LoopId("process", "group", ("orders",))
    job = JobIdentity("name", "billing", 2, 0, "job")
    return {
        "Log": raftlog.Log(bootstrap),
        "aio.Log": raftlog.aio.Log(bootstrap),
        "Bootstrap": bootstrap,
        "FoundingPlan": plan,
        "JoiningPlan": JoiningPlan("id", "name", SECRET, ADDRESSES),
        "ClusterSpec": ClusterSpec("name", 3, "~/data", True, config, "127.0.0.1", 2, 20.0),
        "BrokerLaunch": BrokerLaunch("name", 1, "~/data", "127.0.0.1", plan, "zone", config, True),
        "BrokerInfo": BrokerInfo(1, (7, "127.0.0.1", 9001), "node", 4711),
        "Work": Work(("orders",), None, "group", ProcessConfig(retries=1), "worker", True),
        "BrokerConfig": BrokerConfig(heartbeat_ms=50),
        "TopicConfig": TopicConfig(retention_ms=1),
        "Offsets": Offsets({place: 7}, {place: 3}),
        "TopicPartition": place,
        "Record": raftlog.Record("orders", 1, 2, 3, b"key", b"value", (("name", None),)),
        "RecordMetadata": raftlog.RecordMetadata("orders", 1, 2, 3),
        "Output": raftlog.Output(b"value", b"key", "orders"),
        "error": OffsetOutOfRange("gone", start=7),
        "ProcessStats": raftlog.ProcessStats(5, 4, 1),
        "Report": Report(raftlog.ProcessStats(5, 4, 1), 0.5, False),
        "WorkerLost": WorkerLost("its node has died"),
        "RetryLater": raftlog.RetryLater(3, "the service is busy"),
        "TaskId": TaskId(1, 2, 3),
        "TaskDescription": TaskDescription("done", 1),
        "TaskStatus": raftlog.TaskStatus("running", 1, progress=0.5),
        "TaskDetails": raftlog.TaskDetails("id", "done", result=b"result"),
        "DeadLetter": raftlog.DeadLetter("id", "task", "orders", "group", 3, "why", 4, b"key", b"value", ()),
        "LetterOutcome": raftlog.LetterOutcome("id", "task"),
        "NoSuchId": NoSuchId("not a task id"),
        "ProgramReport": ProgramReport(job, (LoopReport(loop, "running", succeeded=7),)),
        "Instruction": Instruction("run", report_in_s=0.5),
    }


def content(each: Any) -> Any:
    """Return a value by which to compare two objects, including those that do not implement equality."""
    if isinstance(each, RaftlogError):
        return type(each), each.message, each.details
    if isinstance(each, Exception):
        return type(each), each.args, vars(each)
    if isinstance(each, BrokerConfig):  # Brokers get only the settings that were set, and their own defaults.
        return each.model_dump(exclude_unset=True)
    if isinstance(each, Offsets):
        return dict(each), each.starts
    return each.bootstrap if isinstance(each, raftlog.Log | raftlog.aio.Log) else each


def operators() -> dict[str, Any]:
    """Return one sample of each kind of window and join. Their functions are picklable in any process."""
    return {
        "tumbling": raftlog.windows.tumbling("1s", max_offset, initial=0),
        "hopping": raftlog.windows.hopping("2s", "1s", max_offset, initial=0),
        "session": raftlog.windows.session("1s", max_offset, initial=0, merge=max),
        "named tumbling": raftlog.windows.tumbling("1s", {"records": raftlog.agg.count()}),
        "named hopping": raftlog.windows.hopping("9s", "1s", {"records": raftlog.agg.count()}),
        "named session": raftlog.windows.session("1s", {"records": raftlog.agg.count()}),
        "interval": raftlog.joins.interval(both_offsets, before="1s", after="1s"),
        "as_of": raftlog.joins.as_of(both_offsets),
    }


def max_offset(highest: int, record: raftlog.Record) -> int:
    return max(highest, record.offset)


def both_offsets(left: raftlog.Record, right: raftlog.Record) -> bytes:
    return b"%d %d" % (left.offset, right.offset)


def outputs_of(operator: Any) -> list[bytes | None]:
    """Run a window or a join over a few records, and return the values that it writes."""
    sources = ["in"] if isinstance(operator, raftlog.windows.Window) else ["left", "right"]
    driver = raftlog.testing.ProcessDriver(operator, sources, event_time=raftlog.EventTime(lateness="1s"))
    for timestamp_ms in (100, 600, 1200, 9000):
        for topic in reversed(sources):
            driver.send(b"1", key=b"key", topic=topic, timestamp_ms=timestamp_ms)
    driver.drain()
    return [each.value for each in driver.outputs]
