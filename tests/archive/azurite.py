"""Runs Azurite, Microsoft's emulator of Azure Storage, on loopback. It is installed from npm into the user's
cache.
"""

import hmac
import shutil
import urllib.request
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from email.utils import formatdate

import pytest

from tests.archive.s3_servers import free_port, running
from tests.kafka.other_languages import npm_program

VERSION = "3.35.0"
CONTAINER = "trial-container"
_ACCOUNT, _KEY = "trialaccount", b64encode(b"secret-key").decode()


@contextmanager
def azurite() -> Iterator[dict[str, str]]:
    """Run a server that has an empty container, and yield the environment variables of its clients."""
    if shutil.which("npm") is None:
        pytest.skip("Azurite needs npm")
    port = free_port()
    command = [
        npm_program(f"azurite@{VERSION}", "azurite-blob"),
        "--blobHost=127.0.0.1",
        f"--blobPort={port}",
    ]
    command += ["--inMemoryPersistence", "--disableTelemetry", "--silent"]
    with running(command, port, {"AZURITE_ACCOUNTS": f"{_ACCOUNT}:{_KEY}"}) as endpoint:
        _create_container(endpoint)
        yield {
            "AZURE_STORAGE_USE_EMULATOR": "true",
            "AZURITE_BLOB_STORAGE_URL": endpoint,
            "AZURE_STORAGE_ACCOUNT_NAME": _ACCOUNT,
            "AZURE_STORAGE_ACCOUNT_KEY": _KEY,
        }


def _create_container(endpoint: str) -> None:
    """Create the container, with a request that is signed as described in
    https://learn.microsoft.com/en-us/rest/api/storageservices/authorize-with-shared-key.
    """
    headers = {"x-ms-date": formatdate(usegmt=True), "x-ms-version": "2023-11-03"}
    path = f"/{_ACCOUNT}/{CONTAINER}"
    standard_headers = [""] * 11
    own_headers = [f"{name}:{value}" for name, value in headers.items()]
    signed = "\n".join(["PUT", *standard_headers, *own_headers, f"/{_ACCOUNT}{path}", "restype:container"])
    signature = b64encode(hmac.digest(b64decode(_KEY), signed.encode(), "sha256")).decode()
    headers["Authorization"] = f"SharedKey {_ACCOUNT}:{signature}"
    request = urllib.request.Request(f"{endpoint}{path}?restype=container", headers=headers, method="PUT")
    urllib.request.urlopen(request).close()
