"""Helpers that grant permissions to Kafka clients. The clients do not log in, so all are User:ANONYMOUS."""

from msgspec.structs import replace
from waiting import until

from raftlog.security.acls import Acl, Operation, Pattern, Permission, Resource
from raftlog.security.users import ANONYMOUS
from raftlog.state.metadata_commands import ChangeAcls
from raftlog.testing import LocalCluster
from tests.kafka.permission_table import NAMES
from tools.reference.permission_needs import READ_TOPIC, Need


def acl(need: Need, principal: str = ANONYMOUS) -> Acl:
    """Return an ACL that grants ``need`` on all resources whose names start with the prefix in NAMES."""
    pattern = Pattern.LITERAL if need.resource is Resource.CLUSTER else Pattern.PREFIXED
    return Acl(need.resource, NAMES[need.resource], pattern, principal, "*", need.operation, Permission.ALLOW)


def denial(need: Need) -> Acl:
    """Return an ACL that denies all operations on the resources of ``need``."""
    return replace(acl(need), operation=Operation.ALL, permission=Permission.DENY)


def set_acls(cluster: LocalCluster, *acls: Acl) -> None:
    """Replace all ACLs, and wait until every broker has applied them.

    An ACL for another user is always added, because a cluster without any ACLs allows everything.
    """
    wanted = {*acls, acl(READ_TOPIC, principal="User:somebody")}
    brokers = tuple(cluster._brokers.values())
    removed = tuple(each for each in brokers[0].image.acls if each not in wanted)
    cluster._await(brokers[0].metadata.call(ChangeAcls(tuple(wanted), removed)))
    until("all brokers know the ACLs", lambda: all({*each.image.acls} == wanted for each in brokers))
