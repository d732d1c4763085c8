"""A console on a cluster without Ray, and requests to it."""

from __future__ import annotations

import contextlib
import http.client
import json
from typing import Any
from urllib.parse import urlencode

from waiting import PATIENCE_S, until

from raftlog import Log
from raftlog.console.server import Console


class Browser:
    """Sends requests to a console as its own pages do."""

    def __init__(self, console: Console) -> None:
        self.console = console
        self.token = console.url.partition("#token=")[2]

    def ask(
        self, path: str, method: str = "GET", body: Any = None, **headers: str
    ) -> tuple[int, dict[str, str], Any]:
        """Return status, headers and content of an answer; JSON is decoded. "Authorization" is added unless
        it is among the headers; one that is empty is left out."""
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

    def plan(self, action: str, **wish: Any) -> dict[str, Any]:
        """Return the plan of an action, with its ``seal``."""
        status, _, content = self.ask(f"/api/plan/{action}", "POST", wish)
        assert status == 200, content
        return {**content["plan"], "seal": content["seal"]}

    def do(self, action: str, wish: dict[str, Any], seal: str, typed: str = "") -> tuple[int, Any]:
        """Run an action, and return the status and content of the answer."""
        path = f"/api/do/{action}?{urlencode({'seal': seal, 'typed': typed})}"
        status, _, content = self.ask(path, "POST", wish)
        return status, content

    def act(self, action: str, **wish: Any) -> str:
        """Agree to the plan of an action, and return what was done."""
        plan = self.plan(action, **wish)
        status, content = self.do(action, wish, plan["seal"], plan["asks"])
        assert status == 200, content
        return str(content["said"])

    def get(self, path: str) -> Any:
        """Return the JSON of "/api/<path>"."""
        status, _, content = self.ask(f"/api/{path}")
        assert status == 200, content
        return content


def bury(log: Log, topic: str, values: list[bytes], reason: str = "no such codec") -> list[str]:
    """Put tasks into a queue, and let them fail for good. Returns their ids."""
    ids = []
    with log.queue(topic, retries=0) as queue:
        for value in values:
            ids.append(queue.put(value))
            (task,) = queue.take(timeout=PATIENCE_S)
            with contextlib.suppress(ValueError), task:
                raise ValueError(reason)
            until("it is dead", lambda: ids[-1] in [each.task for each in log.dead_letters(topic)])
    return ids
