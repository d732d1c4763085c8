"""The advice for every kind of problem parses with the real command line, and acts on the checked cluster."""

import re
import shlex
import time
from collections.abc import Iterator

import pytest
import typer
from msgspec.structs import replace

from raftlog.cli.main import app
from raftlog.client.admin import descriptions as d
from raftlog.client.admin.client_certificates import ClientCertificateDescription
from raftlog.client.admin.event_time import EventTimeDescription, WatermarkDescription
from raftlog.client.admin.former_data import FormerDataDescription, RemovedFolderDescription
from raftlog.client.admin.health import Health, judge
from raftlog.client.admin.health.deployments import deployment_problems
from raftlog.client.admin.losses import LossDescription
from raftlog.client.admin.pending_losses import PendingLoss
from raftlog.client.admin.queues import QueueDescription
from raftlog.deployment.status import DeploymentStatus
from raftlog.model.pipeline_layout import internal_topic_of
from raftlog.model.replica_faults import WAITS_FOR_BROKERS, WAITS_FOR_LEADER
from raftlog.telemetry.problem_kinds import PROBLEM_KINDS
from raftlog.util.commands import shell_command

ROOT_COMMAND = typer.main.get_command(app)
NAME = "-ann's $(group); x"
"""The name of every group and user. It needs quotes, and looks like an option."""
LONG_S = 10**7
PARTITION = d.PartitionDescription(0, 0, [0, 1, 2], 3, 0, 10, 10, [])
TOPIC = d.TopicDescription("-orders", "t", {"cleanup_policy": "compact"}, [PARTITION])
BROKERS = [d.BrokerDescription(each, f"node{each}", "h:1", "alive", 1, 1, 1, {}) for each in range(3)]
OFFSET = d.GroupOffsetDescription(TOPIC.name, 0, 0, 1, 1, "", None, LONG_S)
GROUP = d.GroupDescription(NAME, "stable", 1, "uniform", [], [OFFSET], presence="running")
PROCESSOR = d.ProcessorDescription("working", LONG_S, None, None, None, [])
QUEUE = QueueDescription(TOPIC.name, NAME, 30, 0, 0, 0, LONG_S, {}, LONG_S, False, [])


def reports_on_brokers(cluster: d.ClusterDescription) -> Iterator[Health]:
    for fields in (
        {"storage_fault": "StorageFull", "is_disk_full": True},
        {"free_bytes": 0, "background_failures": ["compaction has stopped with KeyError"]},
        {"disk_full_in_s": 1, "read_fault": "reads hang", "scrub_age_s": LONG_S, "is_unreachable": True},
        {"state": "draining", "node_id": "node1", "certificate_expires_ms": 0, "mixed_partitioners": ["a"]},
        {"archive_taken_by": "other"},
        {"archive_fault": "denied", "archive_unremoved": "denied", "unsaved_s": LONG_S},
    ):
        yield judge(replace(cluster, brokers=[replace(BROKERS[0], **fields), *BROKERS[1:]]), [TOPIC])
    leaderless, lost = replace(PARTITION, leader=None), [replace(each, state="lost") for each in BROKERS[1:]]
    minority = replace(cluster, brokers=[replace(BROKERS[0], unsaved_s=1), *lost], metadata=leaderless)
    yield judge(minority, [replace(TOPIC, partitions=[leaderless])])
    for fields in (
        {"controller_silent_s": LONG_S},
        {"internal": [replace(TOPIC, partitions=[replace(PARTITION, once_ids=8, once_ids_max=10)])]},
        {"client_certificates": [ClientCertificateDescription(NAME, 0)]},
        {"former_data": [FormerDataDescription("old", ["h:/data"], 1, [], "")]},
        {"removed_folders": [RemovedFolderDescription(3, "h:/data", 1)]},
        {"losses": [LossDescription("1-5", "skipped", NAME, 5, 0)]},
        {
            "losses": [
                LossDescription("3-1", "damaged", "", None, 0, f"{TOPIC.name}[0] skips offset 4", TOPIC.name)
            ]
        },
        {"internal": [replace(TOPIC, partitions=[replace(PARTITION, **waiting(WAITS_FOR_BROKERS, 0))])]},
        {"losses": [LossDescription("2-1", "sibling_values", NAME, None, 0)]},
    ):
        yield judge(replace(cluster, **fields), [TOPIC])


def waiting(cause: str, *brokers: int) -> dict[str, object]:
    """Return the fields of a partition whose replicas on these brokers wait for something."""
    return {
        "faults": dict.fromkeys(brokers, "waits"),
        "waits_for": dict.fromkeys(brokers, cause),
        "awaited_brokers": [1] if cause == WAITS_FOR_BROKERS else [],
    }


def reports_on_topics(cluster: d.ClusterDescription) -> Iterator[Health]:
    pending = [
        PendingLoss(TOPIC.name, "t", 0, each, 1, 5) for each in ("unreadable", "corrupt", "drained", "absent")
    ]
    for fields in (
        {"leader": None, **waiting(WAITS_FOR_LEADER, 0, 1, 2)},
        {"leader": None, **waiting(WAITS_FOR_BROKERS, 0, 1, 2)},
        {"leader": None, "faults": dict.fromkeys(range(3), "damaged")},
        {"pending_losses": pending, **waiting(WAITS_FOR_BROKERS, 0)},
        {"lagging": [1], "listed_volumes": 10**7, "bytes_awaiting_room": 5},
        {"has_overdue_transaction": True, "forgets_task_ids": True},
        {"held_back": 5, "held_back_s": 61.0},
    ):
        yield judge(cluster, [replace(TOPIC, partitions=[replace(PARTITION, **fields)])])
    resume = shell_command("raftlog topics restore", TOPIC.name, from_=7, cluster=cluster.name)
    yield judge(cluster, [replace(TOPIC, restoring=resume)])


def reports_on_programs(cluster: d.ClusterDescription) -> Iterator[Health]:
    event_time = EventTimeDescription([WatermarkDescription(0, 0, False, "a[0]", True)], 9999, 9999, 9999)
    table = replace(OFFSET, metadata=f"tables:;long-history:{'0' * 12}@{int(time.time())}")
    stage = replace(GROUP, name="raftlog.stage.g.in")
    between_stages = replace(GROUP, offsets=[replace(OFFSET, topic=internal_topic_of(stage.name))])
    for groups in (
        [
            replace(
                GROUP,
                processor=replace(
                    PROCESSOR,
                    state="waiting",
                    record="in[0] offset 3",
                    skip_argument="dead_letter_on=KeyError",
                ),
            )
        ],
        [replace(GROUP, processor=replace(PROCESSOR, state="stuck", event_time=event_time))],
        [replace(GROUP, processor=replace(PROCESSOR, has_scattered_keys=True, doubt="no match"))],
        [replace(GROUP, presence="lost", stalled_s=LONG_S, offsets=[table])],
        [replace(GROUP, presence="lost", stalled_s=LONG_S, protocol=d.QUEUE_PROTOCOL)],
        [replace(GROUP, dead_letters=[d.DeadLetterCount(NAME, TOPIC.name, "failed", 1)])],
        [between_stages, stage],
        [between_stages],
    ):
        yield judge(cluster, [TOPIC], groups, lag_max=0)
    yield judge(cluster, [TOPIC], queues=[QUEUE, replace(QUEUE, is_full=True, failing_s={NAME: LONG_S})])
    for state in ("held", "failed", "stalled", "restarting", "starting"):
        status = DeploymentStatus("app", state, 1, None, None, "", 1, 0, 0, None, None, (), (), ())
        yield judge(cluster, [], deployments=deployment_problems([status], cluster.name))


def reports(name: str) -> list[Health]:
    cluster = d.ClusterDescription(name, "id", BROKERS, PARTITION)
    return [*reports_on_brokers(cluster), *reports_on_topics(cluster), *reports_on_programs(cluster)]


def advice(name: str) -> set[str]:
    """Return the commands in all summaries and problems, except for those that only print help."""
    texts = [str(each) for report in reports(name) for each in (report, *report.problems)]
    found = {each for text in texts for each in re.findall("`(raftlog .*?)`", text) if "--help" not in each}
    assert len(found) > 20
    return found


def parse(line: str) -> dict[str, object]:
    """Parse a command without running it, and return the values of its parameters."""
    command, words, values = ROOT_COMMAND, shlex.split(line)[1:], {}
    context = None
    while hasattr(command, "commands"):
        context = command.make_context(command.name, list(words), parent=context)
        values |= context.params
        at = next(at for at, word in enumerate(words) if word in command.commands)
        command, words = command.commands[words[at]], words[at + 1 :]
    return values | command.make_context(command.name, words, parent=context).params


def test_every_kind_of_problem_has_a_case() -> None:
    assert {each.kind for report in reports("a") for each in report.problems} == PROBLEM_KINDS.keys()


@pytest.mark.parametrize(("name", "variable"), [("pay ments", ""), ("default", ""), ("default", "other")])
def test_advice_acts_on_the_checked_cluster_and_keeps_names_intact(name, variable, monkeypatch) -> None:
    monkeypatch.setenv("RAFTLOG_CLUSTER", variable)
    for line in advice(name) - {"raftlog archive check URL"}:
        values = parse(line)
        assert values["cluster"] == name, line
        assert (NAME in values.values()) == ("$(group)" in line), line
        assert (TOPIC.name in values.values()) == ("orders" in line), line


def test_advice_for_the_default_cluster_has_no_needless_option() -> None:
    assert [line for line in advice("default") if "--cluster" in line] == []


def test_advice_for_a_remote_cluster_never_acts_on_the_local_one() -> None:
    lines = advice("127.0.0.1:9") - {"raftlog archive check URL"}
    assert "raftlog shutdown --force --cluster NAME" in lines, "this command rejects --servers"
    for values in map(parse, lines):
        assert values["servers"] == "127.0.0.1:9" or values["cluster"] == "NAME", values
