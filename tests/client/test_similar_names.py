"""A mistyped topic or group gets a suggestion, but never a name that the user may not see."""

import asyncio

import pytest

import raftlog
from raftlog.errors import UnknownGroup, UnknownTopic
from raftlog.testing import LocalCluster
from raftlog.util.names import did_you_mean


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(users={"ann": "secret"}) as cluster:
        for topic in ("orders", "merger-acme"):
            cluster.log.create_topic(topic)
        for group in ("billing", "merger-acme"):
            cluster.log.commit_offsets(group, {("orders", 0): 0})
        yield cluster


def test_only_close_matches_get_a_suggestion():
    known = ["orders", "payments", "jobs"]
    for slip, meant in {"ordres": "orders", "ORDERS": "orders", "order": "orders", "jabs": "jobs"}.items():
        assert did_you_mean(slip, known) == f": did you mean {meant!r}?"
    assert {did_you_mean(each, known) for each in ("orders", "users", "invoices", "")} == {""}


@pytest.mark.slow
def test_mistyped_topic_gets_a_suggestion(cluster):
    async def consume():
        async with raftlog.aio.Log(cluster.bootstrap) as log:
            await log.consumer("ordres").poll()

    with raftlog.Log(cluster.bootstrap) as log, log.producer() as producer:
        for call in (lambda: producer.send("ordres", b""), lambda: asyncio.run(consume())):
            with pytest.raises(UnknownTopic, match=r"no topic 'ordres': did you mean 'orders'\?"):
                call()
        assert not log._connected().cluster.cache.topics, (
            "suggestions should not cache topics, which would then be refreshed forever"
        )


def test_mistyped_group_gets_a_suggestion(cluster, caplog):
    log = cluster.log
    for call in (log.describe_group, log.delete_group):
        with pytest.raises(UnknownGroup, match="did you mean 'billing'"):
            call("biling")
    for group in ("mail", "billing", "billign", "billign"):
        log.commit_offsets(group, {("orders", 0): 0})
    log.delete_group("billign")
    assert caplog.messages == ["creating the new group 'billign': did you mean 'billing'?"]


def test_a_user_learns_no_name_that_it_may_not_describe(cluster):
    for resource in ("topic", "group"):
        cluster.log.allow("ann", "describe", resource, "merger-acne")
    with raftlog.connect(servers=cluster.servers, user="ann", password="secret") as ann:
        for log, is_told in ((ann, False), (cluster.log, True)):
            for describe in (log.describe_topic, log.describe_group):
                with pytest.raises((UnknownTopic, UnknownGroup)) as caught:
                    describe("merger-acne")
                assert ("acme" in str(caught.value)) == is_told
