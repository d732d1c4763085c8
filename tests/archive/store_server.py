"""A small object store on loopback that responds as the documentation of S3, Google Cloud Storage and Azure
describes. A test can script other responses.

- S3: https://docs.aws.amazon.com/AmazonS3/latest/API/API_Operations_Amazon_Simple_Storage_Service.html
- Google (XML): https://cloud.google.com/storage/docs/xml-api/overview
- Azure: https://learn.microsoft.com/en-us/rest/api/storageservices/blob-service-rest-api
"""

import json
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from email.utils import formatdate
from hashlib import md5
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import MappingProxyType
from typing import Any, NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit
from uuid import uuid4

import pytest

from raftlog.archive.object_store import ObjectStoreBucket
from tests.archive.s3_servers import environment

BUCKET = "bucket"
_KEY = "a2V5"


class Request(NamedTuple):
    """A request that the server has received completely."""

    method: str
    name: str
    """The object's name, or an empty string if the request is for the bucket."""
    query: dict[str, str]
    headers: dict[str, str]
    body: bytes


class Answer(NamedTuple):
    status: int
    body: bytes = b""
    headers: Mapping[str, str] = MappingProxyType({})
    sent: int | None = None
    """If this is set, the connection breaks after this many bytes of the body."""


def refusal(status: int, code: str, message: str = "") -> Answer:
    """Return an error response with one of the codes from a store's documentation."""
    text = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    return Answer(
        status,
        f'<?xml version="1.0" encoding="UTF-8"?>\n{text}'.encode(),
        {"Content-Type": "application/xml", "x-ms-error-code": code},
    )


class Store:
    """The behaviour that all three stores share.

    ``objects`` holds the stored objects, and ``requests`` records every request. ``rule`` is called first for
    each request, and returns either a scripted response or None for the normal one. ``write_headers`` are
    added to the responses to writes.
    """

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        self.requests: list[Request] = []
        self.lists_backwards = False
        self.write_headers: dict[str, str] = {}
        self.rule: Callable[[Request], Answer | None] = lambda request: None
        self.uploads: dict[str, dict[Any, bytes]] = {}

    def answer(self, request: Request) -> Answer:
        """Record a request, and return the response to it."""
        self.requests.append(request)
        planned = self.rule(request)
        if planned is not None:
            return planned
        return getattr(self, f"on_{request.method.lower()}")(request)

    def once(self, method: str, *answers: Answer) -> None:
        """Use these responses for the next requests that have the given HTTP method."""
        left = list(answers)
        self.rule = lambda request: left.pop(0) if left and request.method == method else None

    def count(self, method: str) -> int:
        return sum(request.method == method for request in self.requests)

    def on_get(self, request: Request) -> Answer:
        if not request.name:
            return self.list(request.query)
        data = self.objects.get(request.name)
        if data is None:
            return self.missing()
        headers = {"ETag": f'"{md5(data).hexdigest()}"', "Last-Modified": formatdate(usegmt=True)}
        if request.headers.get("if-match", headers["ETag"]) != headers["ETag"]:
            return refusal(412, "PreconditionFailed")
        wanted = re.fullmatch(r"bytes=(\d+)-(\d*)", request.headers.get("range", ""))
        if wanted is None:
            return Answer(200, data, headers)
        start, end = int(wanted[1]), min(int(wanted[2] or len(data)) + 1, len(data))
        if start >= len(data):
            return refusal(416, "InvalidRange", "The requested range is not satisfiable")
        headers["Content-Range"] = f"bytes {start}-{end - 1}/{len(data)}"
        return Answer(206, data[start:end], headers)

    on_head = on_get

    def missing(self) -> Answer:
        return refusal(404, "NoSuchKey", "The specified key does not exist.")

    def stored(self, name: str, data: bytes) -> Answer:
        self.objects[name] = data
        return Answer(200, b"", {"ETag": f'"{md5(data).hexdigest()}"', **self.write_headers})

    def on_put(self, request: Request) -> Answer:
        if "partNumber" in request.query:
            self.uploads[request.query["uploadId"]][int(request.query["partNumber"])] = request.body
            return Answer(200, b"", {"ETag": f'"{request.query["partNumber"]}"'})
        if self.is_create(request) and request.name in self.objects:
            return self.exists()
        return self.stored(request.name, request.body)

    def is_create(self, request: Request) -> bool:
        return request.headers.get("if-none-match") == "*"

    def exists(self) -> Answer:
        return refusal(
            412, "PreconditionFailed", "At least one of the pre-conditions you specified did not hold"
        )

    def on_post(self, request: Request) -> Answer:
        if "uploads" in request.query:
            upload = uuid4().hex
            self.uploads[upload] = {}
            kind = "InitiateMultipartUploadResult"
            return Answer(200, f"<{kind}><UploadId>{upload}</UploadId></{kind}>".encode())
        parts = self.uploads.pop(request.query["uploadId"])
        self.stored(request.name, b"".join(data for _, data in sorted(parts.items())))
        return Answer(200, b"<CompleteMultipartUploadResult><ETag>e</ETag></CompleteMultipartUploadResult>")

    def list(self, query: dict[str, str]) -> Answer:
        found = "".join(
            f"<Contents><Key>{name}</Key><Size>{len(data)}</Size><ETag>e</ETag>"
            "<LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
            for name, data in sorted(self.objects.items(), reverse=self.lists_backwards)
            if name.startswith(query.get("prefix", "")) and name > query.get("start-after", "")
        )
        return Answer(200, f"<ListBucketResult>{found}</ListBucketResult>".encode())


class S3(Store):
    """Amazon S3, which reports success when a missing object is deleted.

    See https://docs.aws.amazon.com/AmazonS3/latest/API/API_DeleteObjects.html.
    """

    url = f"s3://{BUCKET}/f"

    @staticmethod
    def environment(endpoint: str) -> dict[str, str]:
        return environment(endpoint)

    def on_delete(self, request: Request) -> Answer:
        self.uploads.pop(request.query.get("uploadId", ""), None)
        return Answer(204)

    def on_post(self, request: Request) -> Answer:
        if "delete" not in request.query:
            return super().on_post(request)
        names = [name.decode() for name in re.findall(rb"<Key>(.*?)</Key>", request.body)]
        return Answer(200, f"<DeleteResult>{''.join(map(self.remove, names))}</DeleteResult>".encode())

    def remove(self, name: str) -> str:
        self.objects.pop(name, None)
        return f"<Deleted><Key>{name}</Key></Deleted>"


class Google(Store):
    """Google Cloud Storage, which responds with 404 when a missing object is deleted.

    See https://cloud.google.com/storage/docs/xml-api/delete-object.
    """

    url = f"gs://{BUCKET}/f"

    @staticmethod
    def environment(endpoint: str) -> dict[str, str]:
        key = {"gcs_base_url": endpoint, "disable_oauth": True}
        key |= dict.fromkeys(("client_email", "private_key", "private_key_id"), "")
        return {"GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(key), "GOOGLE_ALLOW_HTTP": "true"}

    def is_create(self, request: Request) -> bool:
        return request.headers.get("x-goog-if-generation-match") == "0"

    def on_delete(self, request: Request) -> Answer:
        return Answer(204) if self.objects.pop(request.name, None) is not None else self.missing()


class Azure(Store):
    """Azure Blob Storage, which responds to a batch delete with one result for each object.

    See https://learn.microsoft.com/en-us/rest/api/storageservices/blob-batch.
    """

    url = f"az://{BUCKET}/f"

    @staticmethod
    def environment(endpoint: str) -> dict[str, str]:
        names = {"ACCOUNT_NAME": "account", "ACCOUNT_KEY": _KEY, "ENDPOINT": endpoint, "ALLOW_HTTP": "true"}
        return {f"AZURE_STORAGE_{name}": value for name, value in names.items()} | {
            "AZURE_ALLOW_HTTP": "true"
        }

    def missing(self) -> Answer:
        return refusal(404, "BlobNotFound", "The specified blob does not exist.")

    def exists(self) -> Answer:
        return refusal(409, "BlobAlreadyExists", "The specified blob already exists.")

    def stored(self, name: str, data: bytes) -> Answer:
        return super().stored(name, data)._replace(status=201)

    def on_put(self, request: Request) -> Answer:
        blocks = self.uploads.setdefault(request.name, {})
        if request.query.get("comp") == "block":
            blocks[request.query["blockid"]] = request.body
            return Answer(201)
        if request.query.get("comp") == "blocklist":
            names = re.findall(r"<(?:Uncommitted|Latest)>(.*?)</", request.body.decode())
            return self.stored(request.name, b"".join(blocks[name] for name in names))
        return super().on_put(request)

    def list(self, query: dict[str, str]) -> Answer:
        found = "".join(
            f"<Blob><Name>{name}</Name><Properties><Last-Modified>{formatdate(usegmt=True)}</Last-Modified>"
            f"<Content-Length>{len(data)}</Content-Length><Content-Type>a</Content-Type></Properties></Blob>"
            for name, data in sorted(self.objects.items())
            if name.startswith(query.get("prefix", "")) and name >= query.get("startFrom", "")
        )
        return Answer(200, f"<EnumerationResults><Blobs>{found}</Blobs></EnumerationResults>".encode())

    def on_post(self, request: Request) -> Answer:
        names = re.findall(rb"^DELETE /(\S+) HTTP", request.body, re.MULTILINE)
        parts = []
        for number, path in enumerate(names):
            name = unquote(path.decode()).partition("/")[2]
            status = "202 Accepted" if self.objects.pop(name, None) is not None else "404 Not Found"
            head = f"Content-Type: application/http\r\nContent-ID: {number}\r\n\r\n"
            parts.append(f"--batch\r\n{head}HTTP/1.1 {status}\r\nx-ms-version: 2018-11-09\r\n\r\n")
        body = "".join(parts) + "--batch--\r\n"
        return Answer(202, body.encode(), {"Content-Type": "multipart/mixed; boundary=batch"})


@contextmanager
def serving(store: Store, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectStoreBucket]:
    """Serve a store, and yield a bucket that uses it."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def __getattr__(self, name: str) -> Callable[[], None]:
            if not name.startswith("do_"):
                raise AttributeError(name)
            return self.reply

        def handle(self) -> None:
            # A client that has timed out or was cancelled closes its connection before the response is sent.
            with suppress(ConnectionError):
                super().handle()

        def reply(self) -> None:
            parts = urlsplit(self.path)
            size = int(self.headers.get("Content-Length", 0))
            query = {key: values[0] for key, values in parse_qs(parts.query, keep_blank_values=True).items()}
            headers = {key.lower(): value for key, value in self.headers.items()}
            name = unquote(parts.path).removeprefix(f"/{BUCKET}").removeprefix("/")
            answer = store.answer(Request(self.command, name, query, headers, self.rfile.read(size)))
            self.send_response(answer.status)
            for key, value in answer.headers.items():
                self.send_header(key, value)
            self.send_header("Content-Length", str(len(answer.body)))
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(answer.body[: answer.sent])
            self.close_connection = answer.sent is not None

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            for variable, value in store.environment(f"http://127.0.0.1:{server.server_port}").items():
                monkeypatch.setenv(variable, value)
            yield ObjectStoreBucket(store.url)
        finally:
            server.shutdown()
            thread.join()
