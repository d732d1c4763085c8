"""Tests that every route rejects a malformed parameter with an error that identifies it."""

import re
from collections.abc import Iterator
from typing import Any, Final
from urllib.parse import quote, urlencode

import pytest

import raftlog
from raftlog import aio
from raftlog.console.server import make_app
from raftlog.testing import LocalCluster
from tests.console.console_kit import Browser

NUMBERS: Final = ("x", "", " ", "-1", "1.5", "1e3", "٣", "9" * 25, "9" * 5000)
TEXT: Final = ("\0", "\ud800", "a/b", "x" * 100_000)
TABLE: Final = {"sort": ("x", "-", "--name"), "page": ("0", *NUMBERS), "rows": ("0", "1001", *NUMBERS)}
TOPIC: Final = ("", ".", "a b", *TEXT[:3])
RECORD_LOCATION: Final = {"topic": TOPIC, "partitions": ("", "0,1", ",", *NUMBERS), "offset": NUMBERS}
WRONG_JSON_TYPES: Final = (None, [], {}, 1.5, True)
"""JSON values that are neither strings nor integers."""

BAD_GET_PARAMETERS: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "/api/status": {},
    "/api/overview": {},
    "/api/topics": TABLE,
    "/api/topics/{topic}": TABLE | {"{topic}": TOPIC[1:]},
    "/api/records": {
        "topic": TOPIC,
        "partitions": ("x", "1,x", "-1", "0-1", "9" * 25, "1 2"),
        "from": ("x", "@", "@x", "-1", "@-1", "9" * 25, "@" + "9" * 5000),
        "order": ("x", "NEWEST"),
        "key": ("hex:0", "hex:xx"),
        "search": ("hex:0", "hex:xx"),
        "hidden": ("x", "2", "true"),
        "follow": ("x", "2", "true"),
        "count": ("0", *NUMBERS),
    },
    "/api/record": RECORD_LOCATION,
    "/api/record/{part}": RECORD_LOCATION,
    "/api/groups": TABLE,
    "/api/group": TABLE | {"name": ("", *TEXT[:1])},
    "/api/queues": TABLE,
    "/api/queue": TABLE | {"topic": TOPIC, "group": ("", *TEXT[:1])},
    "/api/tasks": {"topic": TOPIC, "group": ("",), "state": ("x", "done")},
    "/api/task": {"topic": TOPIC, "group": ("",), "id": ("0:0",)},
    "/api/dead-letters": {"topic": TOPIC, "source": TOPIC[:3], "after": ("", "x", "0:-1", "0:" + "9" * 25)},
    "/api/dead-letters/owner": {"topic": TOPIC, "group": ("",)},
    "/api/dead-letter": {"topic": TOPIC, "id": ("", "x", "0:-1", "0:" + "9" * 25)},
    "/api/topic-settings": {},
    "/api/brokers/{broker}": TABLE | {"{broker}": ("7", "x", "-1", "9" * 25)},
    "/api/access/{kind}": TABLE,
    "/api/archive": {},
    "/api/transactions": TABLE | {"all": ("x", "2", "true")},
    "/api/transactions/{topic}": {"{topic}": TOPIC[1:]},
}
BAD_POST_FIELDS: Final[dict[str, dict[str, tuple[Any, ...]]]] = {
    "/api/plan/reset-group": {
        "group": (*WRONG_JSON_TYPES, 7, ""),
        "topic": (*WRONG_JSON_TYPES, 7, "", "a b"),
        "to": (*WRONG_JSON_TYPES, "", "x"),
        "partition": (*WRONG_JSON_TYPES, *NUMBERS),
        "offset": (*WRONG_JSON_TYPES, *NUMBERS),
    },
    "/api/plan/create-topic": {
        "topic": (*WRONG_JSON_TYPES, 7, "", "a b", "t"),
        "partitions": (*WRONG_JSON_TYPES, 7, "0", "x", "-1", "9" * 25),
        "replicas": (*WRONG_JSON_TYPES, 7, "0", "x", "-1", "9" * 25),
        "settings": (None, [], 7, {"retention_ms": 7}),
    },
    "/api/plan/send-record": {
        "topic": (*WRONG_JSON_TYPES, 7, "", "a b", "nowhere"),
        "key": (*WRONG_JSON_TYPES, "hex:0"),
        "value": (*WRONG_JSON_TYPES, "hex:xx"),
        "headers": (*WRONG_JSON_TYPES, "no sign", "=value"),
        "partition": (*WRONG_JSON_TYPES, "2", "x", "-1"),
    },
    "/api/plan/send-again": {"partition": ("", "2", "x"), "offset": NUMBERS, "to": ("", "a b", "nowhere")},
    "/api/plan/add-permission": {
        "permission": (*WRONG_JSON_TYPES, "grant"),
        "user": (*WRONG_JSON_TYPES, "", "a\nb"),
        "operations": (*WRONG_JSON_TYPES, "", "raed"),
        "resource": (*WRONG_JSON_TYPES, "", "table"),
        "host": (*WRONG_JSON_TYPES, "example.org"),
    },
    "/api/plan/set-quota": {"user": (7, "a\nb"), "client_id": (7,), "limits": (None, {}, {"x": 1})},
    "/api/plan/abort-transaction": {
        "id": (*WRONG_JSON_TYPES[1:], 7, ""),
        "topic": (*WRONG_JSON_TYPES, 7, "", "a b"),
        "partition": (*WRONG_JSON_TYPES, "0", -1, 2**31, 2**70),
        "producer_id": (*WRONG_JSON_TYPES, 7, *NUMBERS, str(2**63)),
        "epoch": (*WRONG_JSON_TYPES, "0", -1, 2**31, 2**70),
    },
}
VALID_QUERIES: Final = {
    "/api/record": {"topic": "t", "partitions": "0", "offset": "0"},
    "/api/record/{part}": {"topic": "t", "partitions": "0", "offset": "0"},
    "/api/records": {"topic": "t"},
    "/api/group": {"name": "g"},
    "/api/queue": {"topic": "t"},
    "/api/tasks": {"topic": "t"},
    "/api/dead-letters": {"topic": "t"},
}
"""Valid query parameters for each route, used for the parameters that are not under test.

``VALID_BODIES`` has the valid request bodies.
"""
VALID_BODIES: Final[dict[str, dict[str, Any]]] = {
    "/api/plan/reset-group": {"group": "g", "topic": "t", "to": "offset", "partition": "0", "offset": "0"},
    "/api/plan/create-topic": {"topic": "new"},
    "/api/plan/send-record": {"topic": "t", "value": "x"},
    "/api/plan/send-again": {"topic": "t", "partition": "0", "offset": "0", "to": "t"},
    "/api/plan/add-permission": {
        "permission": "allow",
        "user": "a",
        "operations": "read",
        "resource": "topics",
    },
    "/api/plan/set-quota": {"user": "a", "limits": {"producer_byte_rate": "1MB"}},
    "/api/plan/abort-transaction": {"topic": "t", "partition": 0, "producer_id": "7", "epoch": 0},
}


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> Iterator[Browser]:
    """Provide a client for a console with write access, on a cluster with the topic "t" and the group "g"."""
    cluster.log.create_topic("t", partitions=2)
    with cluster.log.producer() as producer:
        producer.send("t", b"x", partition=0).result()
    cluster.log.commit_offsets("g", {("t", 0): 0})
    with cluster.log.queue("t") as queue:
        assert queue.size() == 1
    with raftlog.console(cluster.log, write=True) as console:
        browser = Browser(console)
        for path, valid in VALID_QUERIES.items():
            assert browser.ask(f"{path.replace('{part}', 'key')}?{urlencode(valid)}")[0] == 200
        yield browser


def test_every_route_is_listed_here(cluster: LocalCluster) -> None:
    routes = make_app(aio.Log(cluster.bootstrap), "", True).router.routes()
    found = {(each.method, each.resource.canonical) for each in routes if each.resource is not None}
    api = {(method, path) for method, path in found if path.startswith("/api/") and method != "HEAD"}
    # /api/do only confirms what /api/plan has validated.
    posts = {re.sub("(?<=/plan/).*", "{action}", path) for path in BAD_POST_FIELDS} | {"/api/do/{action}"}
    assert api == {("GET", path) for path in BAD_GET_PARAMETERS} | {("POST", path) for path in posts}


def is_rejected(answer: tuple[int, dict[str, str], Any], name: str, value: Any) -> bool:
    status, _, content = answer
    named = name.strip("{}") in content["message"] or repr(value) in content["message"]
    return 400 <= status < 500 and named


@pytest.mark.slow_cases("/api/topics-sort")
@pytest.mark.parametrize(
    ("path", "name"), [(path, name) for path, names in BAD_GET_PARAMETERS.items() for name in names]
)
def test_a_wrong_parameter_is_refused(client: Browser, path: str, name: str) -> None:
    valid = VALID_QUERIES.get(path, {"topic": "t", "id": "0:0"})
    for value in BAD_GET_PARAMETERS[path][name]:
        sent = quote(value, safe="", errors="surrogatepass")
        place = path.replace(name, sent) if name.startswith("{") else path
        place = place.format(part="value", topic="t", broker="0", kind="users")
        others = urlencode({each: text for each, text in valid.items() if each != name})
        answer = client.ask(f"{place}?{others}" + ("" if name.startswith("{") else f"&{name}={sent}"))
        assert is_rejected(answer, name, value), (value[:50], answer)


@pytest.mark.slow_cases("/api/plan/send-record-topic")
@pytest.mark.parametrize(
    ("path", "name"), [(path, name) for path, names in BAD_POST_FIELDS.items() for name in names]
)
def test_a_wrong_body_is_refused(client: Browser, path: str, name: str) -> None:
    for value in BAD_POST_FIELDS[path][name]:
        answer = client.ask(path, "POST", VALID_BODIES[path] | {name: value})
        assert is_rejected(answer, name, value), (value, answer)


@pytest.mark.parametrize("path", BAD_POST_FIELDS)
def test_body_that_is_not_a_json_object_is_rejected(client: Browser, path: str) -> None:
    for body in (None, [], 7, "x", {}, VALID_BODIES[path] | {"more": 1}):
        status, _, content = client.ask(path, "POST", body)
        assert (status, bool(content["message"])) == (400, True), body
