"""Requests wait out an outage exactly if their caller has no deadline."""

from raftlog.client.cluster.outages import is_outage, no_deadline
from tests.client.idle_world import IdleWorld


def test_requests_inherit_the_lack_of_a_deadline():
    with IdleWorld() as world:
        world.topics("t")
        log = world.log_of("app")
        queue = world.call(lambda: log.queue("t"))
        task_id = world.run(queue.put(b"task"), "app")

        async def look_up(is_stopped):
            with no_deadline(lambda: is_stopped):
                return await log.describe_topic("t")

        async def work():
            (task,) = await queue.take(1)
            task.done(b"result")

        world.cluster.kill_broker(0)
        waiting = [world.start(look_up(False)), world.start(queue.result(task_id, timeout=None))]
        limited = [world.start(look_up(True)), world.start(log.describe_topic("t"))]
        world.wait(70)
        assert all(is_outage(each.exception()) for each in limited)
        world.cluster.start_all()
        world.run(work(), "app")
        world.loop.run_until(lambda: all(each.done() for each in waiting), 60)
        assert (waiting[0].result().name, waiting[1].result()) == ("t", b"result")
