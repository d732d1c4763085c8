"""Tests that the errors of user code lose the secrets in their URLs before they are stored or logged."""

import pytest

from raftlog.client.work.dead_letters import format_error
from raftlog.client.work.gate import describe_error
from raftlog.deployment.observed import storable
from raftlog.processing.workers.replacements import reason_of
from raftlog.util.visible import redact_secrets
from tests.processing.stateful_stage.state_kit import StateWorld

SECRET = "S3cretS3cretS3cret"


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (
            "400 Client Error: X for url: http://h:1/bad?key=@",
            "400 Client Error: X for url: http://h:1/bad?…",
        ),
        ("400, message='X', url='http://h/bad?key=@'", "400, message='X', url='http://h/bad?…'"),
        ("Max retries exceeded with url: /x?key=@ (Caused", "Max retries exceeded with url: /x?… (Caused"),
        (
            "Max retries exceeded with url: /bot1:@/send (Caused",
            "Max retries exceeded with url: /…/send (Caused",
        ),
        ("for url 'https://hooks.example/services/T1/@'", "for url 'https://hooks.example/services/T1/…'"),
        ("cannot reach postgresql://me:@@db/shop", "cannot reach postgresql://…@db/shop"),
        ("https://h/v1/chat-completions-stream failed", "https://h/v1/chat-completions-stream failed"),
        ("no /data/2026/File0123456789ABCDEF.csv, or?", "no /data/2026/File0123456789ABCDEF.csv, or?"),
    ],
)
def test_only_the_secrets_are_redacted(text, shown):
    assert redact_secrets(text.replace("@", SECRET, 1)) == redact_secrets(shown) == shown


def test_a_url_is_redacted_before_the_error_is_shortened():
    for padding in range(960, 990):
        assert "S3" not in format_error(ValueError("x" * padding + f" http://me:{SECRET}@host/"))


def call_service(_record):
    raise ValueError(f"400 for url: http://service.example/bad?key={SECRET}")


@pytest.mark.slow
def test_a_processor_shows_no_secret(caplog):
    with StateWorld() as world:
        world.add("a")
        world.start(call_service, retries=3)
        world.loop.run_for(15)
        (letter,) = world.ask(lambda log: log.dead_letters("in"))
        error = world.ask(lambda log: log.describe_group("g")).processor.error
    assert letter.reason == error == "ValueError: 400 for url: http://service.example/bad?…"
    assert error in caplog.text
    assert SECRET not in caplog.text


def test_a_failed_task_shows_no_secret(caplog):
    async def work(log):
        async with log.queue("in", retries=0) as queue:
            await queue.put(b"x")
            async for task in queue:
                async with task:
                    call_service(task)
                break

    with StateWorld() as world:
        world.ask(work)
        (letter,) = world.ask(lambda log: log.dead_letters("in"))
    assert letter.reason.endswith("/bad?…")
    assert "Traceback" in caplog.text
    assert SECRET not in caplog.text


def test_the_failures_of_deployments_and_of_actors_show_no_secret():
    error = ValueError(f"cannot load https://models.example/weights?signature={SECRET}")
    for text in (describe_error(error), storable(str(error)), reason_of(error)):
        assert text.endswith("https://models.example/weights?…")
