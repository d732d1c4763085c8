"""Runs a pipeline against catalogs other than SQLite: Iceberg's own REST server, and moto in place of
Glue.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pyiceberg.catalog import Catalog, load_catalog

import raftlog
from raftlog.errors import StaleOffsets
from tests.archive import s3_servers
from tests.data.tables.iceberg_kit import expire
from tests.data.tables.table_kit import send

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.usefixtures("ray_data")]

SERVER = Path(__file__).parent / "rest_catalog"


def rest(folder: Path) -> Iterator[Catalog]:
    if shutil.which("mvn") is None:
        pytest.skip("there is no Maven here")
    jars = folder / "jars.txt"
    fetch = ["mvn", "-B", "-q", "validate", "dependency:build-classpath", f"-Dmdep.outputFile={jars}"]
    subprocess.run(fetch, cwd=SERVER, check=True)
    port = s3_servers.free_port()
    java = ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", jars.read_text()]
    with s3_servers.running([*java, str(SERVER / "Server.java"), str(port), str(folder)], port) as url:
        yield load_catalog("rest", type="rest", uri=url)


def glue(folder: Path) -> Iterator[Catalog]:
    with s3_servers.moto() as url:
        login = {"access-key-id": s3_servers.KEY, "secret-access-key": s3_servers.SECRET}
        settings = {"endpoint": url, "region": "us-east-1", **login}
        properties = {f"glue.{name}": value for name, value in settings.items()}
        yield load_catalog("glue", type="glue", warehouse=f"file://{folder}", **properties)


@pytest.fixture(params=[rest, glue])
def catalog(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Catalog]:
    yield from request.param(tmp_path)


def test_pipeline_writes_through_the_catalog(log: raftlog.Log, catalog: Catalog) -> None:
    name = catalog.name
    # With 24 partitions, the offsets are stored in Iceberg's manifest list instead of the snapshot summary.
    log.create_topic(name, partitions=24)

    def run(**options: Any) -> None:
        for batch in raftlog.stream(name, group=name, schema="json", record_columns=[], until="end", log=log):
            commit = (name, raftlog.offsets_of(batch))
            raftlog.write_iceberg(batch, "shop.orders", catalog=catalog, commit=commit, log=log, **options)

    def rows(branch: str = "main") -> list[tuple[Any, ...]]:
        table = catalog.load_table("shop.orders")
        found = table.scan(snapshot_id=table.refs()[branch].snapshot_id).to_arrow().to_pylist()
        return sorted((each["id"], each.get("price"), each.get("price__double")) for each in found)

    send(log, name, (1, {"id": 1}), (2, {"id": 2}))
    late = raftlog.read_topic(name, schema="json", record_columns=[], log=log)
    run(create=True, partition_by="bucket(2, id)")
    commit = (name, raftlog.offsets_of(late))
    with pytest.raises(StaleOffsets):
        raftlog.write_iceberg(late, "shop.orders", catalog=catalog, commit=commit, log=log)
    first = catalog.load_table("shop.orders").metadata.current_snapshot_id
    send(log, name, (3, {"id": 3, "price": 10}))
    run()
    catalog.load_table("shop.orders").manage_snapshots().rollback_to_snapshot(first).commit()
    run()
    assert rows() == [(1, None, None), (2, None, None), (3, 10, None)]
    expire(catalog.load_table("shop.orders"))
    send(log, name, (1, None), (2, {"id": 2, "price": 10.5}))
    run(key="id", branch="audit", accept="siblings")
    assert (rows("audit"), len(rows())) == ([(2, None, 10.5), (3, 10, None)], 3)
