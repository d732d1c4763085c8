"""The manual's recipe for Avro runs against a registry on HTTP, and its deserializer works on Ray actors."""

import json
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from waiting import PATIENCE_S

import raftlog
from raftlog.schemas import Registry
from tools import manual

pytestmark = pytest.mark.slow


class OneSchema(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.schema = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["schema"]
        self.do_GET()

    def do_GET(self):
        body = [] if "associations" in self.path else {"id": 1, "version": 1, "schema": self.server.schema}
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def url():
    with ThreadingHTTPServer(("127.0.0.1", 0), OneSchema) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


def test_actors_regroup_the_records_of_the_recipe(log, url, capsys):
    page = manual.read(manual.ROOT / "docs/use/recipes.md")
    (recipe,) = (each for each in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if "Registry" in each)
    recipe, replaced = re.subn(r"http://[\w:]+", url, recipe)
    assert replaced == 1
    exec(recipe, {"log": log})
    assert "{'kg': 3}" in capsys.readouterr().out

    log.create_topic("weights")
    source = raftlog.regroup("avro-parcels", key="kg", where=lambda parcel: parcel.value["kg"] > 1)
    settings = {"value_deserializer": Registry(url), "workers": (1, 1), "until": "end"}
    log.process(source, "weights", "weigh", lambda each: b"%d kg" % each.value["kg"], **settings).wait(
        PATIENCE_S
    )
    with log.consumer("weights") as consumer:
        assert [(each.key, each.value) for each in consumer.records(until="end")] == [(b"3", b"3 kg")]
