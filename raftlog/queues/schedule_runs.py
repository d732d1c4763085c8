"""Enqueues a schedule's task outside its regular times."""

from raftlog.client.admin.schedules import ScheduleAdmin
from raftlog.client.cluster.cluster_client import ClusterClient
from raftlog.client.consumer.offsets import OffsetFinder
from raftlog.client.producer.aio_producer import Producer
from raftlog.errors import ConfigError
from raftlog.model.schedule import NAME_HEADER, PARTITION, TIME_HEADER
from raftlog.net.rpc_records import OFFSET_LATEST
from raftlog.queues.browsing import current_topic
from raftlog.queues.core import PUT_SETTINGS
from raftlog.queues.task_ids import load_task_ids
from raftlog.util.commands import shell_command


async def run_schedule(cluster: ClusterClient, topic: str, name: str) -> str:
    """Write the same record as the brokers would, and return its id. See :meth:`raftlog.Log.run_schedule`."""
    schedules = await ScheduleAdmin(cluster).describe_schedules(topic)
    schedule = next((schedule for schedule in schedules if schedule.name == name), None)
    if schedule is None:
        raise ConfigError(
            f"topic {topic!r} has no schedule {name!r}",
            hint=f"{shell_command('raftlog schedules list', cluster=cluster.name)} shows the existing "
            "schedules",
        )

    if schedule.value is None:
        # Brokers hide the value from users who may not read the topic. Reading raises for such a user.
        finder = OffsetFinder(cluster)
        view = (await current_topic(cluster, topic)).partitions[PARTITION]
        await finder.read_at(view, await finder.find(view, OFFSET_LATEST), 1)

    ids = await load_task_ids(cluster, topic)
    key = name.encode()
    now_ms = cluster.runtime.wall_ms()
    headers = [*schedule.headers, (NAME_HEADER, key), (TIME_HEADER, b"%d" % now_ms)]
    async with Producer(cluster, PUT_SETTINGS) as producer:
        delivery = await producer.send(topic, schedule.value, key=key, headers=headers, partition=PARTITION)
        return ids.of_written(await delivery, headers)
