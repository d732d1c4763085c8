"""Kafka's admin clients manage ACLs, passwords and quotas, and raftlog's own commands show the same."""

import hashlib
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from confluent_kafka import KafkaException
from confluent_kafka.admin import (
    AclBinding,
    AclBindingFilter,
    AclOperation,
    AclPermissionType,
    AdminClient,
    ResourcePatternType,
    ResourceType,
    ScramCredentialInfo,
    ScramMechanism,
    UserScramCredentialDeletion,
    UserScramCredentialUpsertion,
)
from kafka import KafkaAdminClient
from kafka import admin as python_admin
from kafka import errors as kafka_errors
from kio.schema.errors import ErrorCode
from waiting import PATIENCE_S

from raftlog.security.acl_syntax import describe_acl
from raftlog.security.scram import password_matches
from raftlog.testing import LocalCluster
from tests.kafka.kafka_kit import Client
from tests.kafka.kafka_programs import BRIEF
from tests.kafka.other_languages import build


@pytest.fixture(scope="module")
def shared() -> Iterator[LocalCluster]:
    with LocalCluster(kafka=True) as cluster:
        yield cluster


@pytest.fixture
def cluster(shared: LocalCluster) -> Iterator[LocalCluster]:
    """Provide a cluster without users or ACLs, in which the anonymous test client is a super user."""
    shared.log.alter_security({"super_users": ["User:ANONYMOUS"]})
    yield shared
    found = shared.log.describe_security()
    shared.log.remove_acls(found.acls, allow_everything=True)
    for name in found.users:
        shared.log.remove_user(name)
    for quota in found.quotas:
        shared.log.set_quota(dict.fromkeys(quota.limits), user=quota.user, client_id=quota.client_id)


def listed(cluster: LocalCluster) -> list[str]:
    return [describe_acl(acl) for acl in cluster.log.describe_security().acls]


# -- ACLs ----------------------------------------------------------------------------------------------------


def rule(name: str, pattern: int = 3, **fields: Any) -> dict[str, Any]:
    """Return a CreateAcls entry that allows ann to read a topic, with ``fields`` as overrides."""
    values = {"resource_type": 2, "resource_name": name, "resource_pattern_type": pattern}
    return values | {"principal": "User:ann", "host": "*", "operation": 3, "permission_type": 3} | fields


def chosen_by(**fields: Any) -> dict[str, Any]:
    """Return an ACL filter that matches on the given fields, and accepts any value in the others."""
    anything = {"resource_type_filter": 1, "pattern_type_filter": 1, "operation": 1, "permission_type": 1}
    names = dict.fromkeys(("resource_name_filter", "principal_filter", "host_filter"))
    return anything | names | fields


@pytest.mark.parametrize("version", [1, 2, 3])
def test_acls_in_every_version(cluster: LocalCluster, client: Client, version: int) -> None:
    rules = [
        rule("orders"),
        rule("*", operation=8),
        rule("ord", 4, principal="User:*", host="10.0.0.7", permission_type=2),
    ]
    answer = client.ask("create_acls", version, creations=[*rules, rule("orders")])
    assert [each.error_code for each in answer.results] == [ErrorCode.none] * 4
    lines = [
        "allow ann read topic orders",
        "allow ann describe topics",
        "deny everybody read topic ord --prefix --from 10.0.0.7",
    ]
    assert listed(cluster) == lines

    def names(**fields: Any) -> list[str]:
        answer = client.ask("describe_acls", version, **chosen_by(**fields))
        assert answer.error_code == ErrorCode.none
        return [each.resource_name for each in answer.resources for _ in each.acls]

    assert names() == ["orders", "*", "ord"]
    assert names(resource_name_filter="orders", pattern_type_filter=2) == ["orders", "*", "ord"]
    assert names(resource_name_filter="orders") == ["orders"]
    assert names(resource_name_filter="ord", pattern_type_filter=3) == []
    assert names(principal_filter="User:*") == names(operation=3, permission_type=2) == ["ord"]
    assert names(resource_type_filter=6) == names(operation=14) == []
    (found,) = client.ask("describe_acls", version, **chosen_by(host_filter="10.0.0.7")).resources
    assert (found.resource_type, found.pattern_type) == (2, 4)
    (entry,) = found.acls
    assert (entry.principal, entry.host, entry.operation, entry.permission_type) == (
        "User:*",
        "10.0.0.7",
        3,
        2,
    )

    filters = [chosen_by(permission_type=2), chosen_by(resource_type_filter=6), chosen_by(operation=99)]
    answer = client.ask("delete_acls", version, filters=filters)
    codes = [each.error_code for each in answer.filter_results]
    assert codes == [ErrorCode.none, ErrorCode.none, ErrorCode.invalid_request]
    assert [len(each.matching_acls) for each in answer.filter_results] == [1, 0, 0]
    (gone,) = answer.filter_results[0].matching_acls
    assert (gone.resource_name, gone.pattern_type, gone.host, gone.permission_type) == (
        "ord",
        4,
        "10.0.0.7",
        2,
    )
    assert listed(cluster) == lines[:2]


def test_invalid_acl_is_rejected_and_the_others_are_created(cluster: LocalCluster, client: Client) -> None:
    wrong = [
        (rule("orders", principal="ann"), "did you mean 'User:ann'"),
        (rule("orders", host="laptop"), "not an IP address"),
        (rule("mine", resource_type=4), "kafka-cluster"),
        (rule("", pattern=3), "1 to 1000 characters"),
        (rule("orders", pattern=2), "pattern type 2 is not valid"),
        (rule("orders", operation=1), "operation type 1 is not valid"),
    ]
    answer = client.ask("create_acls", 3, creations=[rule("orders"), *(each for each, _ in wrong)])
    assert answer.results[0].error_code == ErrorCode.none
    for result, (_, message) in zip(answer.results[1:], wrong, strict=True):
        assert result.error_code == ErrorCode.invalid_request
        assert message in result.error_message
    assert listed(cluster) == ["allow ann read topic orders"]


def test_thousands_of_acls(cluster: LocalCluster, client: Client) -> None:
    creations = [rule(f"topic-{number}") for number in range(3_000)]
    assert {each.error_code for each in client.ask("create_acls", 3, creations=creations).results} == {
        ErrorCode.none
    }
    assert len(client.ask("describe_acls", 3, **chosen_by()).resources) == 3_000
    of_ann = [chosen_by(principal_filter="User:ann")]
    (result,) = client.ask("delete_acls", 3, filters=of_ann).filter_results
    assert "cannot remove the last ACL" in result.error_message

    cluster.log.allow("bob", "read", "topics")
    (result,) = client.ask("delete_acls", 3, filters=of_ann).filter_results
    assert len(result.matching_acls) == 3_000
    assert listed(cluster) == ["allow bob read topics"]


# -- passwords -----------------------------------------------------------------------------------------------


def test_passwords(cluster: LocalCluster, client: Client) -> None:
    def salted(name: str, iterations: int = 4096, mechanism: int = 1) -> dict[str, Any]:
        password = hashlib.pbkdf2_hmac("sha256", b"secret", b"salt", iterations)
        values = {"name": name, "mechanism": mechanism, "iterations": iterations, "salt": b"salt"}
        return values | {"salted_password": password}

    def alter(deletions: Any = (), upsertions: Any = ()) -> dict[str, ErrorCode]:
        values = {"deletions": deletions, "upsertions": upsertions}
        answer = client.ask("alter_user_scram_credentials", 0, **values)
        return {each.user: each.error_code for each in answer.results}

    given = [salted("ann"), salted("bob", 1), salted("User:eve"), salted("tom", mechanism=9), salted("")]
    given += [salted("sue"), salted("sue")]
    assert alter(upsertions=given) == {
        "ann": ErrorCode.none,
        "bob": ErrorCode.unacceptable_credential,
        "User:eve": ErrorCode.unacceptable_credential,
        "tom": ErrorCode.unsupported_sasl_mechanism,
        "": ErrorCode.unacceptable_credential,
        "sue": ErrorCode.duplicate_resource,
    }
    user = next(iter(cluster._brokers.values())).image.users.get("ann")
    assert user is not None
    assert password_matches("secret", "SCRAM-SHA-256", user.verifiers["SCRAM-SHA-256"])
    cluster.log.add_user("bob", "secret")
    found = client.ask("describe_user_scram_credentials", 0, users=None).results
    assert {each.user: [info.mechanism for info in each.credential_infos] for each in found} == {
        "ann": [1],
        "bob": [1, 2],
    }
    names = [{"name": name} for name in ("ann", "bob", "bob", "tom")]
    found = client.ask("describe_user_scram_credentials", 0, users=names).results
    assert {each.user: each.error_code for each in found} == {
        "ann": ErrorCode.none,
        "bob": ErrorCode.duplicate_resource,
        "tom": ErrorCode.resource_not_found,
    }
    gone = {"name": "ann", "mechanism": 1}
    assert alter(deletions=[gone, {"name": "bob", "mechanism": 2}]) == {
        "ann": ErrorCode.none,
        "bob": ErrorCode.none,
    }
    assert alter(deletions=[gone]) == {"ann": ErrorCode.resource_not_found}
    assert cluster.log.describe_security().users == ["bob"]


# -- quotas --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", [0, 1])
def test_quotas(cluster: LocalCluster, client: Client, version: int) -> None:
    def entity(**names: str | None) -> list[dict[str, Any]]:
        kinds = {"user": "user", "client_id": "client-id", "ip": "ip", "tenant": "tenant"}
        return [{"entity_type": kinds[kind], "entity_name": name} for kind, name in names.items()]

    def alter(names: Any, only_check: bool = False, **limits: float | None) -> Any:
        ops = [{"key": key, "value": value or 0.0, "remove": value is None} for key, value in limits.items()]
        entries = [{"entity": names, "ops": ops}]
        return client.ask("alter_client_quotas", version, entries=entries, validate_only=only_check).entries[
            0
        ]

    def described(strict: bool = False, **filters: tuple[int, str | None]) -> list[Any]:
        components = [
            {"entity_type": kind.replace("_", "-"), "match_type": how, "match": name}
            for kind, (how, name) in filters.items()
        ]
        answer = client.ask("describe_client_quotas", version, components=components, strict=strict)
        return [
            [[each.entity_name for each in entry.entity], {each.key: each.value for each in entry.values}]
            for entry in answer.entries
        ]

    rate = {"producer_byte_rate": 1e6}
    assert alter(entity(user="ann"), only_check=True, **rate).error_code == ErrorCode.none
    assert cluster.log.describe_security().quotas == []
    for names in (entity(user="ann"), entity(user=None), entity(user="ann", client_id="app")):
        assert alter(names, **rate).error_code == ErrorCode.none
    for names, limits, message in [
        (entity(user="ann"), {"producer_byte_rat": 1.0}, "did you mean 'producer_byte_rate'"),
        (entity(user="ann"), {"producer_byte_rate": -1.0}, "must be a number above 0"),
        (entity(ip="10.0.0.7"), rate, "not supported for IP addresses"),
        (entity(tenant="a"), rate, "'tenant'"),
        ([], rate, "must name one user"),
    ]:
        answer = alter(names, **limits)
        assert answer.error_code == ErrorCode.invalid_request
        assert message in answer.error_message
    assert described() == [[["ann"], rate], [[None], rate], [["ann", "app"], rate]]
    assert described(user=(0, "ann")) == [[["ann"], rate], [["ann", "app"], rate]]
    assert described(strict=True, user=(0, "ann")) == described(strict=True, user=(2, None))[:1]
    assert described(user=(1, None)) == [[[None], rate]]
    assert described(client_id=(2, None)) == [[["ann", "app"], rate]]
    assert described(ip=(2, None)) == []
    unset = {"producer_byte_rate": None, "controller_mutation_rate": None}
    assert alter(entity(user="ann"), **unset).error_code == ErrorCode.none
    assert len(described()) == 2


# -- admin clients -------------------------------------------------------------------------------------------


def test_confluent_kafka(cluster: LocalCluster) -> None:
    client = AdminClient({"bootstrap.servers": cluster.kafka_servers})

    def result(futures: Any) -> Any:
        (future,) = futures.values()
        return future.result(PATIENCE_S)

    binding = AclBinding(
        ResourceType.TOPIC,
        "orders",
        ResourcePatternType.PREFIXED,
        "User:ann",
        "*",
        AclOperation.WRITE,
        AclPermissionType.ALLOW,
    )
    result(client.create_acls([binding]))
    anything = AclBindingFilter(
        ResourceType.ANY,
        "orders.eu",
        ResourcePatternType.MATCH,
        None,
        None,
        AclOperation.ANY,
        AclPermissionType.ANY,
    )
    assert client.describe_acls(anything).result(PATIENCE_S) == [binding]
    assert listed(cluster) == ["allow ann write topic orders --prefix"]
    cluster.log.allow("bob", "read", "group", "bob")  # The last ACL cannot be removed.
    assert result(client.delete_acls([anything])) == [binding]

    info = ScramCredentialInfo(ScramMechanism.SCRAM_SHA_256, 8192)
    result(client.alter_user_scram_credentials([UserScramCredentialUpsertion("ann", info, b"secret")]))
    user = next(iter(cluster._brokers.values())).image.users.get("ann")
    assert user is not None
    assert password_matches("secret", "SCRAM-SHA-256", user.verifiers["SCRAM-SHA-256"])
    found = client.describe_user_scram_credentials().result(PATIENCE_S)
    assert [each.iterations for each in found["ann"].scram_credential_infos] == [8192]
    gone = UserScramCredentialDeletion("ann", ScramMechanism.SCRAM_SHA_256)
    result(client.alter_user_scram_credentials([gone]))
    with pytest.raises(KafkaException, match="no user 'ann'"):
        result(client.alter_user_scram_credentials([gone]))


def test_kafka_python(cluster: LocalCluster) -> None:
    client = KafkaAdminClient(bootstrap_servers=cluster.kafka_servers)
    try:
        pattern = python_admin.ResourcePattern(python_admin.ResourceType.GROUP, "billing")
        allowed = python_admin.ACLOperation.READ, python_admin.ACLPermissionType.ALLOW
        acl = python_admin.ACL("User:ann", "10.0.0.7", *allowed, pattern)
        assert client.create_acls([acl]) == {"succeeded": [acl], "failed": []}
        assert listed(cluster) == ["allow ann read group billing --from 10.0.0.7"]
        assert client.describe_acls(acl) == ([acl], kafka_errors.NoError)
        cluster.log.allow("bob", "read", "topics")  # The last ACL cannot be removed.
        ((chosen, removed, error),) = client.delete_acls([acl])
        assert (chosen, removed, error) == (acl, [acl], kafka_errors.NoError)

        mechanism = python_admin.ScramMechanism.SCRAM_SHA_512
        password = python_admin.UserScramCredentialUpsertion("ann", mechanism, "secret")
        assert client.alter_user_scram_credentials([password]) == {"ann": None}
        assert "ann" in str(client.describe_user_scram_credentials())
        assert cluster.log.describe_security().users == ["ann"]
    finally:
        client.close()


def test_security_requests_need_a_cluster_permission(cluster: LocalCluster, client: Client) -> None:
    """Each of these requests needs a permission on the cluster, even to change one's own password."""
    cluster.log.add_user("ANN", "secret")
    cluster.log.allow("ann", "read", "topics")
    cluster.log.alter_security({"super_users": None})
    denied = ErrorCode.cluster_authorization_failed
    assert client.ask("describe_acls", 3, **chosen_by()).error_code == denied
    assert [each.error_code for each in client.ask("create_acls", 3, creations=[rule("x")]).results] == [
        denied
    ]
    answer = client.ask("delete_acls", 3, filters=[chosen_by()])
    assert [each.error_code for each in answer.filter_results] == [denied]
    assert client.ask("describe_user_scram_credentials", 0, users=None).error_code == denied
    gone = [{"name": "ANN", "mechanism": 1}]
    answer = client.ask("alter_user_scram_credentials", 0, deletions=gone, upsertions=())
    assert [each.error_code for each in answer.results] == [denied]
    assert client.ask("describe_client_quotas", 1, components=(), strict=False).error_code == denied
    entry = {"entity": [{"entity_type": "user", "entity_name": "ann"}], "ops": ()}
    answer = client.ask("alter_client_quotas", 1, entries=[entry], validate_only=False)
    assert [each.error_code for each in answer.entries] == [denied]
    assert listed(cluster) == ["allow ann read topics"]


@pytest.mark.slow
def test_apache_kafkas_own_tools(cluster: LocalCluster) -> None:
    """The test runs the classes behind kafka-acls.sh and kafka-configs.sh."""
    to = "--bootstrap-server", cluster.kafka_servers
    acls, configs = tool("AclCommand"), tool("ConfigCommand")
    acls(
        *to, "--add", "--allow-principal", "User:ann", "--consumer", "--topic", "orders", "--group", "billing"
    )
    acls(
        *to,
        "--add",
        "--deny-principal",
        "User:bob",
        "--deny-host",
        "10.0.0.7",
        "--operation",
        "All",
        "--topic",
        "*",
    )
    assert sorted(listed(cluster)) == [
        "allow ann describe topic orders",
        "allow ann read group billing",
        "allow ann read topic orders",
        "deny bob all topics --from 10.0.0.7",
    ]
    shown = acls(*to, "--list", "--topic", "orders", "--resource-pattern-type", "match")
    assert "principal=User:ann, host=*, operation=READ, permissionType=ALLOW" in shown
    assert "principal=User:bob, host=10.0.0.7, operation=ALL, permissionType=DENY" in shown
    acls(*to, "--remove", "--force", "--topic", "orders", "--group", "billing")
    assert listed(cluster) == ["deny bob all topics --from 10.0.0.7"]

    ann = "--entity-type", "users", "--entity-name", "ann"
    configs(*to, "--alter", *ann, "--add-config", "SCRAM-SHA-512=[iterations=8192,password=secret]")
    configs(*to, "--alter", *ann, "--add-config", "producer_byte_rate=1000000")
    configs(
        *to, "--alter", "--entity-type", "clients", "--entity-default", "--add-config", "consumer_byte_rate=5"
    )
    shown = configs(*to, "--describe", "--entity-type", "users")
    assert "SCRAM-SHA-512=iterations=8192" in shown
    assert "producer_byte_rate=1000000.0" in shown
    found = cluster.log.describe_security()
    assert found.users == ["ann"]
    assert [(each.user, each.client_id) for each in found.quotas] == [("ann", None), (None, "")]
    configs(*to, "--alter", *ann, "--delete-config", "SCRAM-SHA-512")
    assert cluster.log.describe_security().users == []


def tool(name: str) -> Callable[..., str]:
    """Return a function that runs one of Apache Kafka's command-line tools and returns its output."""
    folder, _ = build("java")

    def run(*arguments: str) -> str:
        command = ["java", *BRIEF, "-cp", f"{folder}/jars/*", f"org.apache.kafka.tools.{name}", *arguments]
        done = subprocess.run(command, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run
