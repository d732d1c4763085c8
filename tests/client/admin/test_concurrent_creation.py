"""Tests for a client that receives responses to other requests while it is creating a topic."""

from raftlog.client.admin import topics
from tests.processing.stateful_stage.state_kit import StateWorld


def test_a_topic_is_created_although_a_newer_response_overtakes_its_own(monkeypatch):
    change_topic = topics.change_topic

    async def use(log):
        async def overtaken(self, request, *arguments):
            response = await change_topic(self, request, *arguments)
            if request.name == "first":
                await log.create_topic("second")
            return response

        monkeypatch.setattr(topics, "change_topic", overtaken)
        await log.create_topic("first")
        return await log.topics()

    with StateWorld() as world:
        assert {"first", "second"} <= set(world.ask(use))
