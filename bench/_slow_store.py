"""A minimal fake S3 server on the loopback interface, which delays every response.

The server implements only the operations that an archive needs, and ignores credentials. Clients must still
be given credentials (:func:`slow_store` provides them), because a client without any would query the cloud's
metadata address.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from secrets import token_hex
from typing import Any, Final
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape, unescape

BUCKET: Final = "bench"
_PART_BYTES: Final = 1 << 20
_LISTED: Final = 1000


class Store(BaseHTTPRequestHandler):
    """Objects are files. Parts of uploads are files whose names end with their number."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    folder = Path()
    delay_s = 0.0

    def log_message(self, format: str, *args: Any) -> None:
        """Say nothing."""

    def _begin(self) -> tuple[Path, dict[str, list[str]]]:
        """The object's file, and the parameters."""
        time.sleep(self.delay_s)
        place = urlsplit(self.path)
        return self.folder / unquote(place.path).strip("/"), parse_qs(place.query, keep_blank_values=True)

    def _answer(self, status: int, body: str = "", **headers: str) -> None:
        data = body.encode()
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name.replace("_", "-"), value)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def do_GET(self) -> None:
        """Read an object or a range of it, or list a folder."""
        path, wanted = self._begin()
        if "list-type" in wanted:
            self._list(path, wanted)
            return
        try:
            file = path.open("rb")
        except (FileNotFoundError, IsADirectoryError):
            self._answer(404, "<Error><Code>NoSuchKey</Code></Error>")
            return
        with file:
            size = os.fstat(file.fileno()).st_size
            start, end = 0, size
            asked = re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", ""))
            if asked is not None:
                start, end = int(asked[1]), min(int(asked[2]) + 1 if asked[2] else size, size)
            self.send_response(200 if asked is None else 206)
            self.send_header("Content-Length", str(end - start))
            self.send_header("Content-Range", f"bytes {start}-{end - 1}/{size}")
            self.send_header("ETag", '"0"')
            self.send_header("Last-Modified", formatdate(path.stat().st_mtime, usegmt=True))
            self.end_headers()
            self.connection.sendfile(file, start, end - start)

    def _list(self, bucket: Path, wanted: dict[str, list[str]]) -> None:
        prefix, after = (wanted.get(name, [""])[0] for name in ("prefix", "start-after"))
        after = max(after, wanted.get("continuation-token", [""])[0])
        names = sorted(
            str(path.relative_to(bucket)) for path in (bucket / prefix).rglob("*") if path.is_file()
        )
        names = [name for name in names if name > after]
        rows = []
        for name in names[:_LISTED]:
            status = (bucket / name).stat()
            when = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(status.st_mtime))
            rows.append(
                f"<Contents><Key>{escape(name)}</Key><LastModified>{when}</LastModified><ETag>0</ETag>"
                f"<Size>{status.st_size}</Size></Contents>"
            )
        more = ""
        if len(names) > _LISTED:
            more = f"<NextContinuationToken>{escape(names[_LISTED - 1])}</NextContinuationToken>"
        self._answer(200, f"<ListBucketResult>{''.join(rows)}{more}</ListBucketResult>")

    def do_PUT(self) -> None:
        """Write an object or a part of an upload."""
        path, wanted = self._begin()
        path.parent.mkdir(parents=True, exist_ok=True)
        if "partNumber" in wanted:
            path = path.with_name(f"{wanted['uploadId'][0]}.{int(wanted['partNumber'][0]):05d}")
        partial = path.with_name(f".{token_hex(8)}")
        with partial.open("wb") as file:
            left = int(self.headers["Content-Length"])
            while left:
                data = self.rfile.read(min(left, _PART_BYTES))
                file.write(data)
                left -= len(data)
        try:
            if self.headers.get("If-None-Match") == "*":
                os.link(partial, path)
            else:
                os.replace(partial, path)
        except FileExistsError:
            self._answer(412, "<Error><Code>PreconditionFailed</Code></Error>")
        else:
            self._answer(200, ETag='"0"')
        with suppress(FileNotFoundError):
            partial.unlink()

    def do_POST(self) -> None:
        """Begin or complete an upload in parts, or remove objects."""
        path, wanted = self._begin()
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        if "delete" in wanted:
            names = re.findall("<Key>(.*?)</Key>", body)
            for name in names:
                (path / unescape(name)).unlink(missing_ok=True)
            rows = "".join(f"<Deleted><Key>{name}</Key></Deleted>" for name in names)
            self._answer(200, f"<DeleteResult>{rows}</DeleteResult>")
        elif "uploads" in wanted:
            answer = f"<UploadId>{token_hex(8)}</UploadId>"
            self._answer(200, f"<InitiateMultipartUploadResult>{answer}</InitiateMultipartUploadResult>")
        else:
            first, *others = sorted(path.parent.glob(f"{wanted['uploadId'][0]}.*"))
            with first.open("ab") as whole:
                for part in others:
                    with part.open("rb") as file:
                        shutil.copyfileobj(file, whole, _PART_BYTES)
                    part.unlink()
            os.replace(first, path)
            answer = "<ETag>0</ETag>"
            self._answer(200, f"<CompleteMultipartUploadResult>{answer}</CompleteMultipartUploadResult>")


@contextmanager
def slow_store(folder: Path, delay_ms: float) -> Iterator[str]:
    """Run the store in a process of its own. Processes that are started in the block find it, and keys for
    it, in their environment. Gives the URL of a bucket."""
    command = [sys.executable, __file__, str(folder), str(delay_ms / 1000)]
    before = dict(os.environ)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        assert server.stdout is not None, "it is a pipe"
        endpoint = f"http://127.0.0.1:{int(server.stdout.readline())}"
        os.environ |= {
            "AWS_ACCESS_KEY_ID": "bench",
            "AWS_SECRET_ACCESS_KEY": "bench",
            "AWS_REGION": "us-east-1",
            "AWS_ENDPOINT_URL": endpoint,
            "AWS_ENDPOINT_URL_S3": endpoint,
            "AWS_ALLOW_HTTP": "true",
            "AWS_UNSIGNED_PAYLOAD": "true",  # as where there is TLS
        }
        try:
            yield f"s3://{BUCKET}/archive"
        finally:
            os.environ.clear()
            os.environ.update(before)
            server.kill()


def main() -> None:
    """Serve a folder, with so many seconds for each request. Prints the port."""
    Store.folder, Store.delay_s = Path(sys.argv[1]), float(sys.argv[2])
    with ThreadingHTTPServer(("127.0.0.1", 0), Store) as server:
        print(server.server_port, flush=True)
        server.serve_forever()


if __name__ == "__main__":
    main()
