"""A Ray cluster with three brokers, and a schema registry that holds one schema."""

import json
import os
import tempfile
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from ray_nodes import BIN, RayNodes, attached_to

import raftlog


@contextmanager
def ray_cluster(folder):
    with tempfile.TemporaryDirectory(prefix="ray-", ignore_cleanup_errors=True) as sessions:
        variables = {
            "PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}",
            "RAFTLOG_STATE_DIR": f"{sessions}/state",
        }
        nodes = RayNodes(folder, sessions, 1, cpus=2, dashboard=True, **variables)
        try:
            nodes.raftlog("start", "--data-dir", "$RAFTLOG_DISK/data", "--brokers", "3")
            with attached_to(nodes), raftlog.connect() as log:
                yield log, Path(sessions) / "session_latest" / "logs"
        finally:
            nodes.kill()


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
