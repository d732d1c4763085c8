"""Test helpers: an HTTP client for the console's API, and functions that prepare a cluster."""

import contextlib
import http.client
import json
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from waiting import PATIENCE_S, until

from raftlog import Log, Record
from raftlog.console.server import Console


class Browser:
    """Sends requests to a console as its own pages do."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.token = console.url.partition("#token=")[2]

    def ask(
        self, path: str, method: str = "GET", body: Any = None, **headers: str
    ) -> tuple[int, dict[str, str], Any]:
        """Send a request, and return the status, headers and body of the response. A JSON body is decoded.

        The Authorization header is added unless ``headers`` overrides it. Headers with empty values are not
        sent.
        """
        names = {name.replace("_", "-"): value for name, value in headers.items()}
        sent = {"Authorization": f"Bearer {self.token}"} | names
        connection = http.client.HTTPConnection("127.0.0.1", self.console.port, timeout=60)
        try:
            payload = None if body is None else json.dumps(body)
            connection.request(method, path, payload, {name: each for name, each in sent.items() if each})
            answer = connection.getresponse()
            content = answer.read()
        finally:
            connection.close()
        found = dict(answer.headers.items())
        is_json = found.get("Content-Type", "").startswith("application/json")
        return answer.status, found, json.loads(content) if is_json else content

    def plan(self, action: str, **fields: Any) -> dict[str, Any]:
        """Request a preview (plan) of what an action would do. Return it, with its id under the key
        ``seal``.
        """
        fields.pop("password", None)
        status, _, content = self.ask(f"/api/plan/{action}", "POST", fields)
        assert status == 200, content
        return {**content["plan"], "seal": content["seal"]}

    def do(self, action: str, fields: dict[str, Any], seal: str, typed: str = "") -> tuple[int, Any]:
        """Confirm a plan with the password in ``fields``, and return the response's status and body."""
        path = f"/api/do/{action}?{urlencode({'seal': seal, 'typed': typed})}"
        status, _, content = self.ask(path, "POST", {"password": fields.get("password", "")})
        return status, content

    def act(self, action: str, **fields: Any) -> str:
        """Plan, confirm and run an action, and return the message that says what was done."""
        plan = self.plan(action, **fields)
        status, content = self.do(action, fields, plan["seal"], plan["asks"])
        assert status == 200, content
        return str(content["said"])

    def get(self, path: str) -> Any:
        """Send a GET request to "/api/<path>", and return the decoded JSON."""
        status, _, content = self.ask(f"/api/{path}")
        assert status == 200, content
        return content


class ConsoleProcess:
    """Stands for the Console of a ``raftlog console`` command, given the URL that it has printed."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.port = urlsplit(url).port

    def page(self, path: str) -> str:
        return self.url.replace("/#", f"{path}#")


@contextlib.contextmanager
def console_command(environment: Mapping[str, str]) -> Iterator[ConsoleProcess]:
    """Run ``raftlog console`` with these environment variables, and end it with Ctrl-C."""
    command = [sys.executable, "-m", "raftlog.cli.main", "console", "--no-open", "--port=0"]
    variables = {**environment, "PYTHONPATH": str(Path(__file__).parents[2])}
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as process:
        try:
            url = process.stdout.readline().strip()
            assert url, "the command ended without printing a URL"
            yield ConsoleProcess(url)
        finally:
            process.send_signal(signal.SIGINT)
    assert process.returncode == 130, f"the command exited with {process.returncode}"


def make_dead_letters(
    log: Log,
    topic: str,
    values: list[bytes | None],
    reason: str = "no such codec",
    group: str = "workers",
    source: str | None = None,
) -> list[str]:
    """Enqueue tasks and fail them so that they become dead letters. Return the task ids.

    The value None fails a task that is already waiting. ``source`` is a custom dead-letter topic.
    """
    ids = []
    with log.queue(topic, group=group, retries=0, **({"dead_letters": source} if source else {})) as queue:
        for value in values:
            if value is not None:
                queue.put(value)
            (task,) = queue.take(timeout=PATIENCE_S)
            ids.append(task.id)
            with contextlib.suppress(ValueError), task:
                raise ValueError(reason)
            until(
                "the task is dead-lettered",
                lambda: ids[-1] in [each.task for each in log.dead_letters(topic, group=group)],
            )
    return ids


def fail(record: Record) -> None:
    raise ValueError("no such codec")


def process_to_dead_letters(log: Log, topic: str, group: str, values: list[bytes]) -> None:
    """Write records, and let a processor make dead letters of them."""
    with log.producer() as producer:
        producer.send_batch(topic, values)
    log.process(topic, None, group, fail, until="end", dead_letter_on=ValueError).wait()


def write(log: Log, topic: str, count: int, partition: int = 0) -> None:
    """Write this many records."""
    with log.producer() as producer:
        producer.send_batch(topic, [b"x"] * count, partition=partition)


def recreate(log: Log, topic: str) -> None:
    """Replace a topic by an empty one of the same name."""
    log.delete_topic(topic)
    log.create_topic(topic)


def committed(log: Log, group: str) -> list[int | None] | None:
    """Return a group's committed offsets, or None if the group does not exist."""
    if group not in log.groups():
        return None
    return [offset.committed for offset in log.describe_group(group).offsets]
