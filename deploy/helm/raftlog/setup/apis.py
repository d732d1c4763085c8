"""Small clients for the two HTTP APIs that the setup Job uses: Kubernetes' API and Ray's job API."""

from __future__ import annotations

import base64
import http.client
import json
import math
import os
import shlex
import ssl
import time
import urllib.error
import urllib.request
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
POLL_S: Final = 2.0
_JOB_PREFIX: Final = "raftlog-setup-"
_FINISHED: Final = ("SUCCEEDED", "FAILED", "STOPPED")
_GROUPS: Final = {"rayclusters": "apis/ray.io/v1", "jobs": "apis/batch/v1", "statefulsets": "apis/apps/v1"}


class Failed(Exception):
    """The phase cannot succeed until somebody changes something."""


class Unavailable(Exception):
    """A server cannot be reached, or has a fault that is probably temporary."""


class Rejected(Exception):
    """A server has rejected a request."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


def wait(why_not: Callable[[], str], timeout_s: float = math.inf) -> bool:
    """Call ``why_not`` until it returns an empty string, and print each new reason that it gives.

    Returns:
        False if the time has run out.
    """
    previous, waited_s = "", 0.0
    while reason := why_not():
        if waited_s >= timeout_s:
            return False
        if reason != previous:
            print(f"waiting: {reason}")
        previous, waited_s = reason, waited_s + POLL_S
        time.sleep(POLL_S)
    return True


def request(method: str, url: str, token: str, body: Any = None, tls: ssl.SSLContext | None = None) -> Any:
    """Send a request with a JSON body, and return the JSON response, or None if the object does not exist."""
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    headers = {"Authorization": f"Bearer {token}", "Content-Type": content_type}
    data = None if body is None else json.dumps(body).encode()
    # Both servers are inside the Kubernetes cluster, so a proxy in the image's environment does not apply.
    handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
    prepared = urllib.request.Request(url, data, headers, method=method)
    try:
        with urllib.request.build_opener(*handlers).open(prepared, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            message = f"{method} {url}: {error.code} {_explanation(error.read())}"
        if error.code == 404 and method in ("GET", "DELETE"):
            return None
        if error.code >= 500 or error.code == 429:
            raise Unavailable(message) from None
        raise Rejected(error.code, message) from None
    except (OSError, http.client.HTTPException) as error:
        raise Unavailable(f"{method} {url}: {error}") from None


def _explanation(body: bytes) -> str:
    """Return the message in an error response. Kubernetes wraps it in JSON, and Ray sends plain text."""
    try:
        return str(json.loads(body)["message"])
    except ValueError, KeyError, TypeError:
        return body.decode(errors="replace").strip()


class Kubernetes:
    """The objects in this pod's namespace. A path is relative to the namespace, as in "pods/NAME"."""

    def __init__(self) -> None:
        host = os.environ["KUBERNETES_SERVICE_HOST"]
        host = f"[{host}]" if ":" in host else host
        self._server = f"https://{host}:{os.environ['KUBERNETES_SERVICE_PORT']}"
        self._namespace = (ACCOUNT / "namespace").read_text().strip()
        self._tls = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
        # Python 3.13 turns on strict checks, which the authorities of older Kubernetes clusters do not pass.
        self._tls.verify_flags &= ~ssl.VERIFY_X509_STRICT

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a request, and return the response, or None if the object does not exist."""
        api = _GROUPS.get(path.partition("?")[0].partition("/")[0], "api/v1")
        url = f"{self._server}/{api}/namespaces/{self._namespace}/{path}"
        # The kubelet renews the token, so it is read for each request.
        return request(method, url, (ACCOUNT / "token").read_text().strip(), body, self._tls)


class Head:
    """Runs the steps of on_head.py on Ray's head, as Ray jobs.

    Unlike ``kubectl exec``, a Ray job needs no permission that would also reach other pods of the namespace.
    """

    def __init__(self, kubernetes: Kubernetes, name: str, url: str) -> None:
        self._kubernetes, self._name, self._url = kubernetes, name, url

    def ray_version(self) -> str:
        """Return the version of Ray that the head runs."""
        return str(self._call("GET", "version")["ray_version"])

    def run(self, step: str, **arguments: Any) -> int:
        """Run a step, print its output, and return its exit code.

        The arguments appear in Ray's job table, so they must not contain a secret.

        Raises:
            Unavailable: The head cannot be reached, or has restarted during the step.
        """
        self._stop_earlier_steps()
        # The source is part of the command, because the head may be a pod from before this release.
        source = Path(__file__).with_name("on_head.py").read_text()
        command = ["python", "-u", "-c", f"exec({source!r})", step, json.dumps(arguments)]
        job = f"{_JOB_PREFIX}{step}-{uuid.uuid4().hex[:8]}"
        self._call("POST", "jobs/", {"submission_id": job, "entrypoint": shlex.join(command)})
        printed = 0
        while True:
            time.sleep(POLL_S)
            found = self._call("GET", f"jobs/{job}")
            if found["status"] == "PENDING":
                continue
            lines = self._call("GET", f"jobs/{job}/logs")["logs"].split("\n")[:-1]
            for line in lines[printed:]:
                if not line.startswith("Running entrypoint") and "Runtime env is setting up" not in line:
                    print(f"  {line}")
            printed = len(lines)
            if found["status"] in _FINISHED:
                code = 0 if found["status"] == "SUCCEEDED" else found.get("driver_exit_code")
                if code is None or code < 0 or found["status"] == "STOPPED":
                    raise Unavailable(f"the Ray job {job} was interrupted: {found.get('message')}")
                return int(code)

    def _stop_earlier_steps(self) -> None:
        """Stop the steps that an interrupted run has left behind, so that two never act at once."""
        while running := [
            job["submission_id"]
            for job in self._call("GET", "jobs/")
            if (job.get("submission_id") or "").startswith(_JOB_PREFIX) and job["status"] not in _FINISHED
        ]:
            for job in running:
                print(f"stopping the earlier Ray job {job}")
                self._call("POST", f"jobs/{job}/stop")
            time.sleep(POLL_S)

    def _call(self, method: str, path: str, body: Any = None) -> Any:
        secret = self._kubernetes.call("GET", f"secrets/{self._name}")
        if secret is None:
            raise Unavailable(f"the Secret {self._name} with Ray's token does not exist")
        token = base64.b64decode(secret["data"]["auth_token"]).decode()
        response = request(method, f"{self._url}/api/{path}", token, body)
        if response is None:
            raise Unavailable(f"Ray's head does not know {path}, probably because it has restarted")
        return response
