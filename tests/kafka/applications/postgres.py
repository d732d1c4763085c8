"""A temporary PostgreSQL server with logical replication, on the loopback address."""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.kafka.kafka_programs import free_port

USER = "postgres"
_END = "end of output"


class Database:
    """One ``psql`` session. Only one thread may use it at a time."""

    def __init__(self, port: int, psql: subprocess.Popen[str]) -> None:
        self.port = port
        self._psql = psql

    def run(self, sql: str) -> str:
        """Run statements, and return what they print."""
        print(f"{sql};\n\\echo {_END}", file=self._psql.stdin, flush=True)
        lines = []
        while (line := self._psql.stdout.readline()) != f"{_END}\n":
            assert line, f"psql failed on: {sql}"
            lines.append(line)
        return "".join(lines).strip()


def _programs() -> Path:
    """Return the folder with the server's programs. Debian does not put them on the PATH."""
    found = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    assert found, "initdb was not found: install PostgreSQL's server"
    return Path(found).resolve().parent


@contextmanager
def postgres() -> Iterator[Database]:
    programs, port = _programs(), free_port()
    owner = USER if os.geteuid() == 0 else None  # PostgreSQL does not run as root.
    with tempfile.TemporaryDirectory(prefix="raftlog-postgres-") as folder:

        def run(program: str, *arguments: str) -> None:
            subprocess.run([programs / program, "-D", "data", *arguments], check=True, cwd=folder, user=owner)

        if owner:
            shutil.chown(folder, owner)
        run("initdb", "--username", USER, "--auth", "trust", "--encoding", "UTF8", "--no-sync")
        options = f"-p {port} -h 127.0.0.1 -k {folder} -c wal_level=logical -c fsync=off"
        run("pg_ctl", "start", "--options", options, "--log", "server.txt")
        try:
            session = [
                "psql",
                "-XAtq",
                "-v",
                "ON_ERROR_STOP=1",
                "-h",
                "127.0.0.1",
                "-p",
                str(port),
                "-U",
                USER,
            ]
            with subprocess.Popen(session, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as psql:
                yield Database(port, psql)
        finally:
            run("pg_ctl", "stop", "--mode", "immediate")
