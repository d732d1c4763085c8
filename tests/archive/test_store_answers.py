"""The archive handles the responses that the documentation of S3, Google Cloud Storage and Azure
describes.
"""

import asyncio
import threading
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from hashlib import sha256

import pytest

from raftlog.archive import object_store
from raftlog.archive.bucket import is_in_cold_tier
from raftlog.archive.object_store import BandwidthEstimator, ObjectStoreBucket
from raftlog.archive.store_check import Step, check_bucket
from raftlog.errors import ArchiveRefused, ArchiveUnavailable, RaftlogError
from tests.archive.store_server import S3, Answer, Azure, Google, Request, Store, refusal, serving

CONFLICT = refusal(409, "ConditionalRequestConflict", "A conflicting conditional operation is in progress")
BUSY = refusal(503, "SlowDown", "Please reduce your request rate.")
LARGE = 200_000


@pytest.fixture(autouse=True)
def _haste(monkeypatch: pytest.MonkeyPatch) -> None:
    """Use small parts and chunks, so that even small objects need multipart uploads."""
    monkeypatch.setattr(object_store, "_PART_BYTES", 64 << 10)
    monkeypatch.setattr(object_store, "_CHUNK_BYTES", 16 << 10)


@pytest.fixture(params=[S3, Google, Azure])
def store(request: pytest.FixtureRequest) -> Store:
    return request.param()


@pytest.fixture
def bucket(store: Store, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectStoreBucket]:
    with serving(store, monkeypatch) as bucket:
        yield bucket


@pytest.fixture
def s3() -> S3:
    return S3()


@pytest.fixture
def s3_bucket(s3: S3, monkeypatch: pytest.MonkeyPatch) -> Iterator[ObjectStoreBucket]:
    with serving(s3, monkeypatch) as bucket:
        yield bucket


def test_all_providers_support_what_an_archive_needs(bucket: ObjectStoreBucket, store: Store) -> None:
    async def main() -> None:
        await bucket.create("a/1", b"first")
        with pytest.raises(FileExistsError, match="a/1"):
            await bucket.create("a/1", b"second")
        await bucket.put("a/2", bytes(LARGE), b"end")
        assert await bucket.read("a/1", 1, 3) == b"irs"
        assert await bucket.read("a/2", LARGE - 1) == b"\0end"
        assert [each.name async for part in bucket.list("a") for each in part] == ["a/1", "a/2"]
        await bucket.remove(["a/1", "a/2"])

    asyncio.run(main())
    assert store.objects == {}


def test_a_truncated_object_is_read_up_to_its_end(
    bucket: ObjectStoreBucket,
) -> None:
    async def main() -> None:
        await bucket.put("a", b"12345")
        await bucket.put("empty", b"")
        assert [await bucket.read("a", start, 3) for start in (0, 3, 5, 9)] == [b"123", b"45", b"", b""]
        assert await bucket.read("a", 5) == b""
        assert await bucket.read("empty", 0, 3) == b""

    asyncio.run(main())


# -- conditional writes --------------------------------------------------------------------------------------


def test_an_upload_is_retried_after_a_conflict(s3: S3, s3_bucket: ObjectStoreBucket) -> None:
    s3.once("PUT", CONFLICT, CONFLICT)
    asyncio.run(s3_bucket.create("cuts/7", b"first"))
    assert s3.objects == {"f/cuts/7": b"first"}


def test_an_upload_that_loses_a_race_finds_the_existing_object(s3: S3, s3_bucket: ObjectStoreBucket) -> None:
    def rule(request: Request) -> Answer | None:
        if request.method != "PUT" or s3.objects:
            return None
        s3.objects["f/cuts/7"] = b"another's"
        return CONFLICT

    s3.rule = rule
    with pytest.raises(FileExistsError, match="cuts/7"):
        asyncio.run(s3_bucket.create("cuts/7", b"first"))


def test_an_upload_that_always_conflicts_fails_with_a_retriable_error(
    s3: S3, s3_bucket: ObjectStoreBucket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error must not claim that the object exists, because a caller could then fail to read it."""
    monkeypatch.setattr(object_store, "_CONFLICT_BACKOFFS_S", (0.0, 0.0))
    s3.rule = lambda request: CONFLICT if request.method == "PUT" else None
    with pytest.raises(ArchiveUnavailable, match="ConditionalRequestConflict") as refused:
        asyncio.run(s3_bucket.create("cuts/7", b"first"))
    assert not refused.value.indeterminate
    assert s3.count("PUT") == 3


# -- removal -------------------------------------------------------------------------------------------------


def test_a_removal_whose_answer_was_lost_is_repeated(bucket: ObjectStoreBucket, store: Store) -> None:
    """Google and Azure respond to the repeated request with "not found"."""

    def lose(request: Request) -> Answer | None:
        if request.method not in ("DELETE", "POST") or store.count(request.method) > 1:
            return None
        getattr(store, f"on_{request.method.lower()}")(request)
        return Answer(503)

    async def main() -> None:
        for name in "abc":
            await bucket.put(name, b"1")
        store.rule = lose
        await bucket.remove(["a", "c"])

    asyncio.run(main())
    assert store.objects == {"f/b": b"1"}


@pytest.mark.slow_cases("Azure")
def test_already_removed_objects_do_not_stop_a_bulk_removal(bucket: ObjectStoreBucket, store: Store) -> None:
    names = [f"{number:04}" for number in range(40)]
    store.objects = {f"f/{name}": b"1" for name in names[1::2]}
    asyncio.run(bucket.remove(names))
    assert store.objects == {}


def test_a_missing_delete_permission_is_reported_as_a_rejection(s3: S3, s3_bucket: ObjectStoreBucket) -> None:
    """S3 responds to a batch delete with status 200, and reports errors for each object in the body."""
    error = "<Error><Key>f/a</Key><Code>AccessDenied</Code><Message>no</Message></Error>"
    s3.once("POST", Answer(200, f"<DeleteResult>{error}</DeleteResult>".encode()))
    with pytest.raises(ArchiveRefused, match="AccessDenied"):
        asyncio.run(s3_bucket.remove(["a", "b"]))


# -- buckets with rules --------------------------------------------------------------------------------------


def test_the_store_gives_concurrent_uploads_different_ids(s3: S3) -> None:
    """A rejected upload is aborted and restarted while other uploads are still in flight."""

    def begin(name: str) -> bytes:
        return s3.answer(Request("POST", name, {"uploads": ""}, {}, b"")).body

    begun = {begin("a"), begin("b")}
    s3.answer(Request("DELETE", "a", {"uploadId": next(iter(s3.uploads))}, {}, b""))
    assert begin("a") not in begun


@pytest.mark.quick_cases(5)
@pytest.mark.parametrize("size", [5, LARGE])
def test_a_bucket_with_object_lock_gets_checksums(s3: S3, s3_bucket: ObjectStoreBucket, size: int) -> None:
    """Such a bucket rejects uploads that have no checksum.

    See https://docs.aws.amazon.com/AmazonS3/latest/API/API_PutObject.html.
    """

    def insist(request: Request) -> Answer | None:
        checksum = request.headers.get("x-amz-checksum-sha256")
        if request.method != "PUT" or checksum == b64encode(sha256(request.body).digest()).decode():
            return None
        text = (
            "Content-MD5 OR x-amz-checksum- HTTP header is required for Put Object requests with Object Lock"
        )
        return refusal(400, "InvalidRequest", text)

    async def main() -> None:
        await asyncio.gather(*(s3_bucket.put(name, bytes(size)) for name in "abc"))
        refused = len(s3.requests)
        await s3_bucket.create("d", bytes(5))
        assert len(s3.requests) == refused + 1, "later uploads should include a checksum at the first attempt"

    s3.rule = insist
    asyncio.run(main())
    assert {name: len(data) for name, data in s3.objects.items()} == {
        "f/a": size,
        "f/b": size,
        "f/c": size,
        "f/d": 5,
    }


@pytest.mark.parametrize(
    ("kind", "answer"),
    [
        (S3, refusal(403, "InvalidObjectState", "not valid for the object's storage class")),
        (Azure, refusal(409, "BlobArchived", "This operation is not permitted on an archived blob.")),
    ],
)
def test_an_object_in_an_archive_tier_is_reported_as_such(
    kind: type[Store], answer: Answer, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = kind()
    store.rule = lambda request: answer
    with (
        serving(store, monkeypatch) as bucket,
        pytest.raises(ArchiveRefused, match="life-cycle rule") as caught,
    ):
        asyncio.run(bucket.read("a"))
    assert is_in_cold_tier(caught.value)


def test_a_versioned_bucket_is_noticed(s3: S3, s3_bucket: ObjectStoreBucket) -> None:
    asyncio.run(s3_bucket.put("a", b""))
    assert not s3_bucket.keeps_versions
    s3.write_headers = {"x-amz-version-id": "3HL4kqtJlcpXroDTDmJ"}
    asyncio.run(s3_bucket.put("a", b""))
    assert s3_bucket.keeps_versions


# -- store and network failures ------------------------------------------------------------------------------


def test_a_slow_down_response_causes_a_backoff(bucket: ObjectStoreBucket, store: Store) -> None:
    store.rule = lambda request: BUSY

    async def main() -> None:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.9):
                await bucket.read("a")

    asyncio.run(main())
    assert len(store.requests) <= 2


@pytest.mark.slow_cases("Google")
def test_a_repeatedly_interrupted_read_resumes(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_store, "_READING", {"max_retries": 0})
    data = bytes(range(256)) * 1000
    store.objects["f/a"] = data

    def break_off(request: Request) -> Answer | None:
        return store.on_get(request)._replace(sent=20_000)

    store.rule = break_off
    with serving(store, monkeypatch) as bucket:
        assert asyncio.run(bucket.read("a", 100)) == data[100:]
    assert len(store.requests) > 10


@pytest.mark.parametrize("is_slow", [True, False])
def test_an_upload_gets_more_time_if_the_store_answers_others(
    s3: S3, s3_bucket: ObjectStoreBucket, monkeypatch: pytest.MonkeyPatch, is_slow: bool
) -> None:
    monkeypatch.setattr(object_store, "_PROBE_TIMEOUT_S", 5.0 if is_slow else 0.05)
    s3_bucket._bandwidth = pace = BandwidthEstimator(response_timeout_s=0.05)
    is_over = threading.Event()

    def be_silent(request: Request) -> None:
        if request.method == "PUT" or not is_slow:
            is_over.wait()

    s3.rule, before_s = be_silent, pace.timeout_s(LARGE)
    try:
        with pytest.raises(ArchiveUnavailable, match="no response within"):
            asyncio.run(s3_bucket.put("a", b"1"))
    finally:
        is_over.set()
    assert (pace.timeout_s(LARGE) > before_s) is is_slow


async def collect(bucket: ObjectStoreBucket) -> None:
    async for _ in bucket.list("a"):
        pass


OPERATIONS: dict[str, Callable[[ObjectStoreBucket], Awaitable[object]]] = {
    "create": lambda bucket: bucket.create("a", b"1"),
    "put": lambda bucket: bucket.put("a", b"1"),
    "put much": lambda bucket: bucket.put("a", bytes(LARGE)),
    "read": lambda bucket: bucket.read("a", 5, 10),
    "list": collect,
    "remove": lambda bucket: bucket.remove(["a", "b"]),
}
MEANT = {("create", 304): FileExistsError, ("create", 412): FileExistsError, ("read", 404): FileNotFoundError}
"""The statuses that are normal results rather than failures. For an existing object, S3 responds with 412,
and other stores have used 304.
"""
STATUSES = (200, 204, 301, 304, 307, 400, 401, 403, 404, 405, 409, 410, 411, 412, 416, 429, 500, 501, 503)


@pytest.mark.slow
def test_no_response_raises_an_unexpected_exception_type(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker's tasks retry after a RaftlogError, but any other exception ends them."""
    for retries in ("_READING", "_WRITING"):
        monkeypatch.setattr(object_store, retries, {"max_retries": 0})
    monkeypatch.setattr(object_store, "_CONFLICT_BACKOFFS_S", ())
    raised = dict[tuple[str, int], BaseException]()

    async def try_all(bucket: ObjectStoreBucket) -> None:
        for status in STATUSES:
            answer = Answer(status, b"<Error>")
            store.rule = lambda request, answer=answer: answer
            for name, work in OPERATIONS.items():
                (outcome,) = await asyncio.gather(work(bucket), return_exceptions=True)
                if isinstance(outcome, BaseException):
                    raised[name, status] = outcome

    with serving(store, monkeypatch) as bucket:
        asyncio.run(try_all(bucket))
    odd = {
        at: error for at, error in raised.items() if not isinstance(error, (RaftlogError, MEANT.get(at, ())))
    }
    assert odd == {}
    assert len(raised) > 80, raised


# -- raftlog archive check -----------------------------------------------------------------------------------


def check(bucket: ObjectStoreBucket) -> dict[str, Step]:
    async def main() -> dict[str, Step]:
        return {step.name: step async for step in check_bucket(bucket)}

    return asyncio.run(main())


def test_a_store_check_recommends_a_rule_that_removes_noncurrent_versions(
    s3: S3, s3_bucket: ObjectStoreBucket
) -> None:
    assert {step.advice for step in check(s3_bucket).values()} == {""}
    s3.write_headers = {"x-amz-version-id": "3HL4kqtJlcpXroDTDmJ"}
    steps = check(s3_bucket)
    assert "removes noncurrent versions" in steps["remove it"].advice
    assert {step.problem for step in steps.values()} == {""}


def test_a_store_check_finds_objects_that_a_lifecycle_rule_has_moved(
    s3: S3, s3_bucket: ObjectStoreBucket
) -> None:
    s3.objects["f/default/volumes/1"] = b"old"
    frozen = refusal(403, "InvalidObjectState", "not valid for the object's storage class")
    s3.rule = lambda request: (
        frozen if (request.method, request.name) == ("GET", "f/default/volumes/1") else None
    )
    problems = {step.name: step.problem for step in check(s3_bucket).values() if step.problem}
    assert problems.keys() == {"read the oldest object there"}
    assert "disable the rule" in problems.popitem()[1]


def test_a_store_check_explains_a_missing_delete_permission(s3: S3, s3_bucket: ObjectStoreBucket) -> None:
    s3.rule = lambda request: refusal(403, "AccessDenied") if "delete" in request.query else None
    problems = {step.name: step.problem for step in check(s3_bucket).values() if step.problem}
    assert problems.keys() == {"remove it"}
    assert "old cuts pile up" in problems["remove it"]


def test_a_store_check_accepts_unsorted_listings(s3: S3, s3_bucket: ObjectStoreBucket) -> None:
    s3.lists_backwards = True
    steps = check(s3_bucket)
    assert ({step.problem for step in steps.values()}, s3.objects) == ({""}, {})


def test_a_store_check_finds_a_listing_that_starts_at_the_wrong_name(
    s3: S3, s3_bucket: ObjectStoreBucket
) -> None:
    s3.rule = lambda request: s3.list({"start-after": "z"}) if "start-after" in request.query else None
    assert "after a name" in check(s3_bucket)["list the folder"].problem


@pytest.mark.slow
def test_a_store_check_mentions_googles_soft_delete(store: Store, bucket: ObjectStoreBucket) -> None:
    steps = check(bucket)
    assert ("soft delete" in steps["remove it"].advice) == isinstance(store, Google)
    assert {step.problem for step in steps.values()} == {""}


def test_expired_credentials_are_not_a_temporary_fault(s3: S3, s3_bucket: ObjectStoreBucket) -> None:
    s3.rule = lambda request: refusal(400, "ExpiredToken", "The provided token has expired.")
    with pytest.raises(ArchiveRefused, match=r"credentials have expired(.|\n)*cloud role"):
        asyncio.run(s3_bucket.put("a", b"x"))
