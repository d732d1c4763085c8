"""Tests that the tables in contributing/FORMAT.md are enough to parse what brokers write and send."""

import asyncio
import re
from collections import Counter
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from typing import Any

import msgspec
import pytest
from crc32c import crc32c

from raftlog.archive.cuts import GroupToArchive, write_tail
from raftlog.archive.open_bucket import open_bucket
from raftlog.archive.ownership import save
from raftlog.net.catalogue import ONE_WAY, REQUESTS
from raftlog.net.frames import Kind, encode_head
from raftlog.net.rpc import Empty
from raftlog.raft.types import ConfState, Entry
from raftlog.record.frame import FrameKind
from raftlog.storage.journal.format import RecordKind
from raftlog.storage.snapshot_file import LogSnapshot
from simulator.environment.disk import SimDisk
from tests.broker.partitions.partition_kit import Compacted
from tests.format_kit import FILES, MACHINES, fields

PAGE = (Path(__file__).parents[1] / "contributing" / "FORMAT.md").read_text(encoding="utf-8")
LARGE = 100_000


def header(section: str, data: bytes, at: int = 0, *, table: int = 0) -> dict[str, Any]:
    """Parse a header by its table on the page. The magic and fields longer than 8 bytes stay bytes, and the
    other fields become integers.
    """
    body = re.split(r"^##+ ", PAGE.split(f"# {section}\n")[1], flags=re.MULTILINE)[0]
    rows = body.split("| at | size | field | |\n")[1 + table].split("\n\n")[0].splitlines()[1:]
    found: dict[str, Any] = {}
    end = 0
    for row in rows:
        place, size, name, _ = (cell.strip() for cell in row.strip("|").split("|", 3))
        if not size:
            break  # The remaining fields have no fixed size.
        assert int(place) == end, row
        part = data[at + end : at + end + int(size)]
        found[name] = int.from_bytes(part, "big") if int(size) <= 8 and name != "magic" else part
        end += int(size)
    return found | {"size": end}


def checked(data: bytes, magic: str, at: int = 0) -> tuple[bytes, int]:
    """Verify a file's header and CRC against "Checked files" in FORMAT.md. Return its body and end
    position.
    """
    head = header("Checked files", data, at)
    end = at + head["size"] + head["length"]
    assert (head["magic"], head["reserved"]) == (magic.encode(), 0)
    assert crc32c(data[at + head["size"] : end], crc32c(data[at : at + 16])) == head["crc"]
    return data[at + head["size"] : end], end


def decoded(data: bytes, name: str, magic: str, at: int = 0) -> tuple[list[Any], int]:
    """Return the fields of a checked file and its end position. The number of fields must match
    contributing/LAYOUTS.md.
    """
    body, end = checked(data, magic, at)
    values = msgspec.msgpack.decode(body)
    assert len(values) == len([*fields(FILES[name][1])])
    return values, end


def frames(data: bytes, at: int, seen: Counter[str]) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the position and header of consecutive log frames, until the data is no longer a valid frame."""
    while len(data) >= at + 38:
        head = header("The log frame", data, at)
        end = at + head["length"]
        if head["length"] < head["size"] or crc32c(data[at + 8 : end]) != head["crc"]:
            return
        assert (head["size"], head["version"]) == (38, 1)
        payload = data[at + 38 : end]
        if head["kind"] == 2:
            number, version, *_ = msgspec.msgpack.decode(payload)
            seen[f"command {number}, {version}"] += 1
        yield at, head
        at = end


def read_segment(disk: SimDisk, path: str, seen: Counter[str]) -> None:
    """Verify a segment's header, the CRC chain of its frames, and its index file."""
    data = disk.content(path)
    head = header("Segments", data)
    assert (head["magic"], head["version"], head["crc"]) == (b"RLOGSEGM", 1, crc32c(data[:64]))
    assert path.endswith(f"/{head['base index']:016x}-{head['base offset']:016x}.seg")
    crc, places = head["prev_crc"], {}
    for at, frame in frames(data, head["size"], seen):
        assert frame["prev_crc"] == crc
        crc = frame["crc"]
        places[at] = frame["index"], frame["prev_crc"]
    if path.replace(".seg", ".idx") not in disk.paths():
        return
    index = disk.content(path.replace(".seg", ".idx"))
    _, end = decoded(index, "`.idx`, first part", "RLOGIDXS")
    arrays, end = checked(index, "RLOGIDXA", end)
    assert end == len(index)
    positions, indexes, _, _, crcs = arrays_of(arrays, 5)
    assert [places[at] for at in positions] == [*zip(indexes, crcs, strict=True)]
    seen["index"] += 1


def arrays_of(data: bytes, count: int) -> list[list[int]]:
    """Split the data into ``count`` equally long arrays of 8-byte integers."""
    numbers = [int.from_bytes(data[at : at + 8], "big") for at in range(0, len(data), 8)]
    size = len(numbers) // count
    return [numbers[at : at + size] for at in range(0, len(numbers), size)]


def read_journal(disk: SimDisk, path: str, seen: Counter[str]) -> None:
    """Verify a journal file up to its first invalid record."""
    data = disk.content(path)
    head = header("Write-ahead log", data)
    assert (head["magic"], head["version"], head["crc"]) == (b"RLOGJRNL", 1, crc32c(data[:44]))
    at = head["size"]
    while len(data) >= at + 25:
        record = header("Write-ahead log", data, at, table=1)
        end = at + record["length"]
        if record["length"] < 25 or record["crc"] != crc32c(data[at + 8 : end]):
            break
        assert record["position"] == head["base"] + at - head["size"]
        seen[f"journal {record['kind']}"] += 1
        if record["kind"] == 3:
            ((_, frame),) = frames(data[at + 25 : end], 0, seen)
            assert frame["length"] == record["length"] - 25
        at = end


def read_volume(disk: SimDisk, path: str, seen: Counter[str]) -> None:
    """Verify a volume against the checksums in its header, index and trailer."""
    data = disk.content(path)
    assert path.endswith(f"-{sha256(data).hexdigest()}.vol")
    head, trailer = header("Volumes", data), header("Volumes", data, len(data) - 76, table=1)
    assert (head["magic"], head["crc"], trailer["size"]) == (b"RLOGVOLM", crc32c(data[:32]), 76)
    index = data[trailer["index position"] : -76]
    assert (trailer["index crc"], trailer["crc"]) == (crc32c(index), crc32c(data[-76:-4]))
    positions, _, _, crcs = arrays_of(index, 4)
    ends = [*positions[1:], trailer["index position"]]
    assert crcs == [crc32c(data[at:end]) for at, end in zip(positions, ends, strict=True)]
    assert len([*frames(data[: trailer["index position"]], head["size"], seen)]) > 0
    seen["volume"] += 1


@pytest.fixture(scope="module")
def disk() -> Iterator[SimDisk]:
    """The disk of a broker that has a compacted topic."""
    host = Compacted(1, brokers=1)
    host.put(30)
    host.send([(b"0", b"x" * LARGE)])
    host.wait(lambda: host.are_compacted(200))
    host.put(1)
    yield host.cluster.disks[0]
    host.close()


def test_all_files_can_be_read_by_the_page(disk: SimDisk) -> None:
    seen: Counter[str] = Counter()
    readers = {"seg": read_segment, "log": read_journal, "vol": read_volume}
    for path in disk.paths():
        ending = path.rpartition(".")[2]
        if ending in readers:
            readers[ending](disk, path, seen)
        elif ending == "snap":
            values, _ = decoded(disk.content(path), "`.snap`", "RLOGSNAP")
            assert path.endswith(f"/{values[0]:016x}.snap")
            seen["snapshot"] += 1
    decoded(disk.content("IDENTITY"), "IDENTITY", "RLOGIDNT")
    decoded(disk.content("MANIFEST"), "MANIFEST", "RLOGMANI")
    commands = {
        f"command {each.type}, {each.version}"
        for _, codec in MACHINES.values()
        for each in codec._types.values()
    }
    assert {each for each in seen if each.startswith("command")} <= commands
    assert {
        "index",
        "snapshot",
        "volume",
        "command 4, 1",
        "journal 1",
        "journal 2",
        "journal 3",
        "journal 5",
    } <= set(seen)


def test_all_files_have_a_place_in_the_page(disk: SimDisk) -> None:
    tree = PAGE.split("A broker's data directory")[1].split("```")[1]
    for path in disk.paths():
        name = path.rpartition("/")[2]
        assert re.search(rf"\b{name}\b" if name.isupper() else rf"\.{name.rpartition('.')[2]}\b", tree), path


def test_frames_of_connections_are_as_the_page_says() -> None:
    data = encode_head(Kind.REQUEST, 10, 1, 7, Empty(), len(b"batches")) + b"batches"
    head = header("Frames", data)
    assert (head["length"], head["kind"], head["api"]) == (len(data) - 4, 16, 10)
    assert (head["version"], head["flags"], head["correlation"], head["header length"]) == (1, 0, 7, 1)
    assert data[head["size"] :] == b"\x90batches"


def test_all_kinds_stand_in_the_page() -> None:
    kinds = {
        (int(number), name) for number, name in re.findall(r"^\| (\d+) \| ([A-Z_]+) \|", PAGE, re.MULTILINE)
    }
    assert kinds == {(each.value, each.name) for each in Kind}
    records = {
        (int(number), name) for number, name in re.findall(r"^\| (\d) ([A-Z_]+) \|", PAGE, re.MULTILINE)
    }
    assert records == {(each.value, each.name) for each in RecordKind}


def test_payloads_are_those_of_requests_that_exist() -> None:
    table = PAGE.split("### Payloads\n")[1].split("\n### ")[0]
    names = re.findall(r"^\| (\w[\w, ]+) \|", table, re.MULTILINE)[1:]
    known = {each.__name__.removesuffix("Request") for each in (ONE_WAY | REQUESTS).values()}
    assert {name for row in names for name in row.split(", ")} <= known


def test_a_cut_leads_to_snapshots_in_its_tails(tmp_path):
    bucket = open_bucket(tmp_path.as_uri())
    snapshot = LogSnapshot(7, 1, 99, ConfState((1,)), b"state")
    entries = [Entry.create(0, FrameKind.NOOP, 1, 1, 0, b"")]
    entries.append(Entry.create(entries[0].crc, FrameKind.COMMAND, 1, 2, 0, b"command"))
    parts = [GroupToArchive(b"a" * 16, 0, snapshot), GroupToArchive(b"b" * 16, 3, None, entries)]
    tail, _ = asyncio.run(write_tail(bucket, parts))
    asyncio.run(save(bucket, "cluster", 5, [tail], 0))
    (path,) = (tmp_path / "cuts").iterdir()
    assert path.name == f"{1:016x}"
    (_, _, cluster_id, level, kind, _, tails, *_), _ = decoded(path.read_bytes(), "a cut", "RLOGCUTS")
    assert (cluster_id, level, kind) == ("cluster", 5, 1)
    ((name, position),) = tails
    data = (tmp_path / name).read_bytes()
    body, end = checked(data, "RLOGTAIL", position)
    assert end == len(data)
    first, second = msgspec.msgpack.decode(body)
    _, _, index, start, length, *_ = first
    assert (index, data[start : start + length]) == (7, snapshot.encode())
    _, _, index, start, length, first_index, last_index, crc, size = second
    assert (index, length, first_index, last_index, crc) == (0, 0, 1, 2, entries[1].crc)
    assert data[start : start + size] == b"".join(entry.frame for entry in entries)
