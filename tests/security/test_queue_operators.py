"""Queue operators need only the permissions that docs/operate/security.md lists."""

import pytest

import raftlog
from raftlog.errors import PermissionDenied, UnknownTask
from raftlog.testing.local_cluster import LocalCluster
from tests.cli.cli_kit import commands_of


@pytest.mark.slow
def test_each_step_needs_its_permission_and_no_more():
    with LocalCluster(brokers=1, users={"root": "root", "ann": "ann"}, super_users=["root"]) as cluster:
        command = commands_of(cluster, "root", "root")

        def allow(*rights):
            for right in rights:
                assert command("acls", "allow", "ann", *right.split(), input="y\n").exit_code == 0

        cluster.log.create_topic("videos")
        with cluster.log.queue("videos") as queue:
            task_id = queue.put(b"cat")
            queue.take(timeout=60)[0].fail("no disk")
        allow("read topic videos", "read topic videos.results", "describe group workers")
        with raftlog.connect(servers=cluster.servers, user="ann", password="ann") as log:
            task = log.describe_task("videos", task_id)
            assert (task.state, task.value, task.letter, log.tasks("videos")) == ("failed", b"cat", None, [])
            with pytest.raises(UnknownTask, match="not visible"):
                log.retry_task("videos", task_id)
            allow("read topic videos.dead", "read group videos.revive")
            for right in ("write transactional-id videos.revive- --prefix", "write topic videos"):
                with pytest.raises(PermissionDenied):
                    log.retry_dead_letters("videos", "all")
                assert len(log.dead_letters("videos")) == 1
                allow(right)
            assert log.describe_task("videos", log.retry_task("videos", task_id)).state == "waiting"
