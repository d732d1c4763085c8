"""Access control lists give the same decisions as Apache Kafka's authorizer."""

import itertools
import random

import pytest

from raftlog.security.acls import Acl, Authorizer, Operation, Pattern, Permission, Resource
from raftlog.security.users import Client

ANN = Client("User:ann", "10.0.0.1")
BOB = Client("User:bob", "10.0.0.2")


def acl(
    operation,
    name="orders",
    *,
    principal="User:ann",
    host="*",
    permission=Permission.ALLOW,
    pattern=Pattern.LITERAL,
    resource=Resource.TOPIC,
):
    return Acl(resource, name, pattern, principal, host, operation, permission)


def test_without_acls_everybody_may_do_everything():
    assert Authorizer().allows(BOB, Operation.DELETE, Resource.TOPIC, "orders")
    assert Authorizer().allows_on_any_resource(BOB, Operation.WRITE, Resource.TOPIC)


def test_once_an_acl_exists_the_default_is_deny():
    rules = Authorizer([acl(Operation.READ)])
    assert rules.allows(ANN, Operation.READ, Resource.TOPIC, "orders")
    assert not rules.allows(ANN, Operation.WRITE, Resource.TOPIC, "orders")
    assert not rules.allows(ANN, Operation.READ, Resource.TOPIC, "orders2")
    assert not rules.allows(ANN, Operation.READ, Resource.GROUP, "orders")
    assert not rules.allows(BOB, Operation.READ, Resource.TOPIC, "orders")


@pytest.mark.parametrize("operation", [Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER])
def test_permission_to_use_a_topic_implies_describe(operation):
    assert Authorizer([acl(operation)]).allows(ANN, Operation.DESCRIBE, Resource.TOPIC, "orders")


def test_deny_overrides_allow_and_implies_nothing():
    rules = Authorizer([acl(Operation.ALL), acl(Operation.READ, permission=Permission.DENY)])
    assert not rules.allows(ANN, Operation.READ, Resource.TOPIC, "orders")
    assert rules.allows(ANN, Operation.DESCRIBE, Resource.TOPIC, "orders")
    rules = Authorizer(
        [acl(Operation.READ), acl(Operation.ALL, principal="User:*", permission=Permission.DENY)]
    )
    assert not rules.allows(ANN, Operation.READ, Resource.TOPIC, "orders")


def test_acls_match_names_hosts_and_wildcards():
    rules = Authorizer(
        [
            acl(Operation.READ, "logs-", pattern=Pattern.PREFIXED, principal="User:*"),
            acl(Operation.WRITE, "*", host="10.0.0.1"),
        ]
    )
    assert rules.allows(BOB, Operation.READ, Resource.TOPIC, "logs-2026")
    assert not rules.allows(BOB, Operation.READ, Resource.TOPIC, "log")
    assert rules.allows(ANN, Operation.WRITE, Resource.TOPIC, "anything")
    assert not rules.allows(Client("User:ann", "10.0.0.9"), Operation.WRITE, Resource.TOPIC, "anything")


def test_super_users_and_holders_of_the_secret_bypass_acls():
    rules = Authorizer(
        [acl(Operation.ALL, "*", principal="User:*", permission=Permission.DENY)], ["User:ann"]
    )
    assert rules.allows(ANN, Operation.ALTER, Resource.CLUSTER, "kafka-cluster")
    assert not rules.allows(BOB, Operation.ALTER, Resource.CLUSTER, "kafka-cluster")
    trusted = Client("User:bob", "10.0.0.2", is_trusted=True)
    assert rules.allows(trusted, Operation.ALTER, Resource.CLUSTER, "kafka-cluster")


def test_allows_on_any_resource():
    nowhere = Authorizer([acl(Operation.WRITE), acl(Operation.WRITE, "*", permission=Permission.DENY)])
    assert not nowhere.allows_on_any_resource(ANN, Operation.WRITE, Resource.TOPIC)
    for pattern in Pattern:
        rules = Authorizer([acl(Operation.WRITE, pattern=pattern)])
        assert rules.allows_on_any_resource(ANN, Operation.WRITE, Resource.TOPIC)
        assert not rules.allows_on_any_resource(BOB, Operation.WRITE, Resource.TOPIC)
    everywhere = Authorizer([acl(Operation.WRITE, "*"), acl(Operation.WRITE, permission=Permission.DENY)])
    assert everywhere.allows_on_any_resource(ANN, Operation.WRITE, Resource.TOPIC), (
        "denying one topic should leave writing allowed on all others"
    )


@pytest.mark.slow
def test_allows_on_any_resource_agrees_with_checking_every_name():
    """For random ACLs, the result is compared with checking every name that those ACLs could match."""
    rng = random.Random(1)
    names = ["".join(letters) for size in (1, 2, 3) for letters in itertools.product("abc", repeat=size)]
    names.append("*a")
    for _ in range(500):
        rules = Authorizer(
            [
                acl(
                    rng.choice([Operation.WRITE, Operation.READ, Operation.ALL]),
                    rng.choice(["*", "a", "b", "ab"]),
                    principal=rng.choice(["User:ann", "User:*", "User:bob"]),
                    permission=rng.choice(list(Permission)),
                    pattern=rng.choice(list(Pattern)),
                )
                for _ in range(rng.randrange(1, 5))
            ]
        )
        for operation in (Operation.WRITE, Operation.DESCRIBE):
            expected = any(rules.allows(ANN, operation, Resource.TOPIC, name) for name in names)
            assert rules.allows_on_any_resource(ANN, operation, Resource.TOPIC) == expected


# -- the stages of a pipeline with regroup, which Kafka does not have ----------------------------------------

STAGE = "raftlog.stage.g.sales"
READS_GROUP = acl(Operation.READ, "g", resource=Resource.GROUP)
WRITES_IDS = acl(Operation.WRITE, "g-", resource=Resource.TRANSACTIONAL_ID, pattern=Pattern.PREFIXED)


def allowed(acls, resource, name):
    return {each.name for each in Operation if Authorizer(acls).allows(ANN, each, resource, name)}


def test_a_worker_may_use_the_stages_of_its_own_pipeline_and_nothing_else():
    worker = [READS_GROUP, WRITES_IDS]
    assert {"READ", "DELETE"} <= allowed(worker, Resource.GROUP, STAGE)
    for suffix in (".regrouped", ".state", ".regrouped.dead"):
        assert {"READ", "WRITE", "CREATE", "DELETE"} <= allowed(worker, Resource.TOPIC, STAGE + suffix)
        for other in ("g.sales", "raftlog.stage.g", "raftlog.stage.g.eu.sales", "raftlog.stage.g-eu.sales"):
            assert not allowed(worker, Resource.TOPIC, other + suffix)
            assert not allowed(worker, Resource.GROUP, other)
    for topic in ("g", "g.state", STAGE, f"{STAGE}.dead", f"{STAGE}.regrouped.state"):
        assert not allowed(worker, Resource.TOPIC, topic)


@pytest.mark.parametrize(
    ("acls", "expected"),
    [
        ([READS_GROUP], {"DESCRIBE"}),
        ([WRITES_IDS], set()),
        ([WRITES_IDS, acl(Operation.READ, "*", resource=Resource.GROUP)], {"DESCRIBE"}),
        ([acl(Operation.DELETE, "g", resource=Resource.GROUP)], {"DESCRIBE", "DELETE"}),
        ([READS_GROUP, WRITES_IDS, acl(Operation.ALL, "*", permission=Permission.DENY)], set()),
        (
            [
                READS_GROUP,
                WRITES_IDS,
                acl(Operation.ALL, "*", resource=Resource.GROUP, permission=Permission.DENY),
            ],
            set(),
        ),
    ],
    ids=["consumer", "producer", "all groups", "operator", "topics denied", "groups denied"],
)
def test_other_users_can_neither_read_nor_write_an_internal_topic(acls, expected):
    assert allowed(acls, Resource.TOPIC, f"{STAGE}.regrouped") == expected
