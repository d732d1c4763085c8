"""Local stand-ins for S3 that listen on loopback. Callers must configure both credentials and this endpoint,
because without credentials the library would query the cloud's metadata address.
"""

import json
import os
import random
import shutil
import socket
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import boto3
import pytest
from waiting import PATIENCE_S

KEY, SECRET = "key", "secret-key"
BUCKET = "trial-bucket"


def environment(endpoint: str) -> dict[str, str]:
    """Return the environment variables that point a program at the stand-in."""
    return {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_REGION": "us-east-1",
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ENDPOINT_URL_S3": endpoint,
        "AWS_ALLOW_HTTP": "true",
    }


@contextmanager
def moto() -> Iterator[str]:
    """Run moto and yield its endpoint. In moto, two concurrent creates of one object may both succeed."""
    port = free_port()
    command = [sys.executable, "-W", "ignore", "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    with running(command, port) as endpoint:
        urllib.request.urlopen(urllib.request.Request(f"{endpoint}/{BUCKET}", method="PUT")).close()
        yield endpoint


@contextmanager
def minio(folder: Path) -> Iterator[str]:
    """Run MinIO, a real object store, and yield its endpoint."""
    port = free_port()
    program = _find("minio", "minio-server")
    command = [program, "server", "--quiet", "--address", f"127.0.0.1:{port}", str(folder)]
    settings = {"MINIO_ROOT_USER": KEY, "MINIO_ROOT_PASSWORD": SECRET}
    settings |= {"MINIO_BROWSER": "off", "MINIO_UPDATE": "off"}
    (folder / BUCKET).mkdir()
    with running(command, port, settings) as endpoint:
        yield endpoint


@contextmanager
def seaweedfs(folder: Path) -> Iterator[str]:
    """Run SeaweedFS, a real object store, and yield its endpoint.

    Some releases take seconds to resolve two concurrent creates of one object.
    """
    program = _find("weed", "seaweedfs")
    ports = {name: (free_port(), free_port()) for name in ("master", "volume", "filer", "s3")}
    command = [program, "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3"]
    command.append("-master.telemetry=false")  # SeaweedFS would otherwise send usage reports.
    user = {"name": KEY, "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "users.json").write_text(json.dumps({"identities": [user]}))
    command.append(f"-s3.config={folder / 'users.json'}")
    known = subprocess.run([program, "server", "-h"], capture_output=True, text=True, check=False)
    # Disable these services, because their default ports may be in use.
    others = [f"-s3.port.{name}" for name in ("iceberg", "lance")]
    command += [f"{option}=0" for option in others if option in known.stdout + known.stderr]
    for name, (port, grpc) in ports.items():
        command += [f"-{name}.port={port}", f"-{name}.port.grpc={grpc}"]
    with running(command, ports["s3"][0]) as endpoint:
        keys = {"aws_access_key_id": KEY, "aws_secret_access_key": SECRET}
        boto3.client("s3", "us-east-1", endpoint_url=endpoint, **keys).create_bucket(Bucket=BUCKET)
        yield endpoint


def _find(program: str, package: str) -> str:
    """Find a program on the PATH or among those that ``make setup`` installed, or else skip the test."""
    ours = Path(sys.prefix) / "programs" / "bin"
    found = shutil.which(program) or shutil.which(program, path=ours)
    if found is None:
        pytest.skip(f"there is no {program} here: conda-forge has it as {package}")
    return found


def free_port() -> int:
    """Return a port that is not in use."""
    while True:
        port = random.randrange(20_000, 30_000)
        if _is_free(port):
            return port


def _is_free(port: int) -> bool:
    with socket.socket() as trial:
        try:
            trial.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


@contextmanager
def running(command: Sequence[str], port: int, settings: Mapping[str, str] | None = None) -> Iterator[str]:
    """Run a server for the duration of the block. Yield its endpoint as soon as it responds."""
    endpoint = f"http://127.0.0.1:{port}"
    variables = os.environ | (settings or {})
    output = subprocess.DEVNULL
    with subprocess.Popen(command, stdout=output, stderr=output, env=variables) as server:
        try:
            deadline = time.monotonic() + PATIENCE_S
            while not _answers(endpoint):
                assert server.poll() is None, f"{command} exited before it responded"
                assert time.monotonic() < deadline, f"{command} did not respond within {PATIENCE_S:g} s"
            yield endpoint
        finally:
            server.kill()


def _answers(endpoint: str) -> bool:
    try:
        urllib.request.urlopen(endpoint, timeout=5).close()
    except urllib.error.HTTPError as refused:
        refused.close()
    except OSError:
        return False
    return True
