"""Access control lists as in Kafka (KIP-11, KIP-290), and the authorizer that evaluates them.

The enum values are those of the Kafka protocol.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from enum import IntEnum
from itertools import chain
from typing import Final

import msgspec

from raftlog.model.mirror_notes import mirror_group, mirrored_topic
from raftlog.model.pipeline_layout import (
    STAGE_PREFIX,
    internal_topic_of,
    pipeline_of_stage,
    pipeline_of_stage_topic,
    stage_of_any_topic,
)
from raftlog.security.users import ANYONE, Client


class Resource(IntEnum):
    """The type of resource that an ACL applies to."""

    TOPIC = 2
    GROUP = 3
    CLUSTER = 4
    TRANSACTIONAL_ID = 5
    USER = 7


class Pattern(IntEnum):
    """How the name in an ACL is matched against the name of a resource."""

    LITERAL = 3
    PREFIXED = 4


class Operation(IntEnum):
    """An operation that a client performs on a resource."""

    ALL = 2
    READ = 3
    WRITE = 4
    CREATE = 5
    DELETE = 6
    ALTER = 7
    DESCRIBE = 8
    CLUSTER_ACTION = 9
    DESCRIBE_CONFIGS = 10
    ALTER_CONFIGS = 11
    IDEMPOTENT_WRITE = 12


class Permission(IntEnum):
    DENY = 2
    ALLOW = 3


CLUSTER_NAME: Final = "kafka-cluster"
"""The name of the one resource of type CLUSTER."""
ANY_NAME: Final = "*"
ANY_HOST: Final = "*"

_IMPLIED_BY: Final = {
    Operation.DESCRIBE: (Operation.READ, Operation.WRITE, Operation.DELETE, Operation.ALTER),
    Operation.DESCRIBE_CONFIGS: (Operation.ALTER_CONFIGS,),
}
"""Maps an operation to the other operations whose ALLOW rules imply it. DENY rules imply nothing."""
_WORKER_OPERATIONS: Final = frozenset(
    {
        Operation.READ,
        Operation.WRITE,
        Operation.CREATE,
        Operation.DELETE,
        Operation.ALTER,
        Operation.DESCRIBE_CONFIGS,
    }
)
"""The operations that a pipeline's workers may perform on the internal groups and topics of the pipeline's
``regroup`` stages.
"""
_DECISIONS_MAX: Final = 100_000


class Acl(msgspec.Struct, frozen=True, array_like=True, order=True):
    """One access control rule.

    ``name`` is the resource's name, or "*" for all. ``principal`` is written like "User:ann", or "User:*" for
    all users. ``host`` is the client's IP address, or "*" for any.
    """

    resource: Resource
    name: str
    pattern: Pattern
    principal: str
    host: str
    operation: Operation
    permission: Permission

    def is_for(self, client: Client) -> bool:
        """Return whether the ACL's principal and host match this client."""
        return self.principal in (client.principal, ANYONE) and self.host in (client.host, ANY_HOST)


class AclFilter(msgspec.Struct, frozen=True, array_like=True):
    """Selects ACLs by their fields, as in KIP-290. A field that is None matches any value.

    If ``match`` is True, ``name`` is a resource name, and the filter also selects the wildcard and prefixed
    ACLs that apply to it (Kafka's MATCH).
    """

    resource: Resource | None = None
    name: str | None = None
    pattern: Pattern | None = None
    principal: str | None = None
    host: str | None = None
    operation: Operation | None = None
    permission: Permission | None = None
    match: bool = False

    @classmethod
    def of(cls, acl: Acl) -> AclFilter:
        """Return the filter that matches only this ACL."""
        return cls(*msgspec.structs.astuple(acl))

    @property
    def only(self) -> Acl | None:
        """The ACL that this filter specifies exactly, or None if the filter has wildcards and may match
        several ACLs.
        """
        fields = msgspec.structs.astuple(self)[:-1]  # All fields except ``match`` are those of an Acl.
        return None if self.match or None in fields else Acl(*fields)

    def matches(self, acl: Acl) -> bool:
        """Return whether the filter selects this ACL."""
        return (
            self.resource in (None, acl.resource)
            and self.pattern in (None, acl.pattern)
            and self.principal in (None, acl.principal)
            and self.host in (None, acl.host)
            and self.operation in (None, acl.operation)
            and self.permission in (None, acl.permission)
            and (self.name in (None, acl.name) or (self.match and self._covers_name(acl)))
        )

    def _covers_name(self, acl: Acl) -> bool:
        assert self.name is not None
        if acl.pattern is Pattern.LITERAL:
            return acl.name == ANY_NAME
        return self.name.startswith(acl.name)


class Authorizer:
    """Decides whether operations are permitted by a fixed set of ACLs. Create a new Authorizer when the ACLs
    change.

    DENY takes precedence over ALLOW, and anything that is not allowed is denied. If there are no ACLs at all,
    everything is permitted.

    Some permissions are implied. The ACLs of a pipeline's group also apply to the internal groups and topics
    of its ``regroup`` stages. If a mirror copies a Kafka topic into a raftlog topic, the readers of that
    topic may describe the mirror's group, and the mirror's workers may use the mirror's transactional ids.

    Args:
        acls: the rules.
        super_users: the principals that may do everything, such as "User:admin".
    """

    def __init__(self, acls: Iterable[Acl] = (), super_users: Iterable[str] = ()) -> None:
        self._super_users = frozenset(super_users)
        self._literal_acls: dict[tuple[Resource, str], list[Acl]] = {}
        self._prefixed_acls: dict[tuple[Resource, str], list[Acl]] = {}
        self._prefix_sizes: dict[Resource, list[int]] = {}
        """The distinct lengths of the prefixes in ``_prefixed_acls`` for each resource type, in ascending
        order.
        """
        self.is_open: Final = not self._index(acls)
        """True if there are no ACLs, so that every client may do everything."""
        self._decisions: dict[tuple[str, str, Operation, Resource, str], bool] = {}
        self._any_resource_decisions: dict[tuple[str, str, Operation, Resource], bool] = {}

    def _index(self, acls: Iterable[Acl]) -> bool:
        """Index the ACLs by resource, and return whether there are any."""
        for acl in acls:
            named = self._prefixed_acls if acl.pattern is Pattern.PREFIXED else self._literal_acls
            named.setdefault((acl.resource, acl.name), []).append(acl)
        for resource in {resource for resource, _ in self._prefixed_acls}:
            sizes = {len(name) for kind, name in self._prefixed_acls if kind is resource}
            self._prefix_sizes[resource] = sorted(sizes)
        return bool(self._literal_acls or self._prefixed_acls)

    def allows(self, client: Client, operation: Operation, resource: Resource, name: str) -> bool:
        """Return whether the client may perform the operation on the named resource."""
        if self.is_unrestricted(client):
            return True
        key = client.principal, client.host, operation, resource, name
        decision = self._decisions.get(key)
        if decision is None:
            if len(self._decisions) >= _DECISIONS_MAX:
                self._decisions.clear()
            decision = self._decisions[key] = self._decide(client, operation, resource, name)
        return decision

    def hides(
        self,
        client: Client,
        resource: Resource,
        name: str,
        get_namesakes: Callable[[], Mapping[str, list[str]]],
    ) -> bool:
        """Return whether to deny DESCRIBE, although the ACLs allow it, because this is a group or topic of a
        stage or mirror that is named after a topic which the client may not see.

        Args:
            get_namesakes: returns the result of ``find_namesakes`` for the cluster's topics.
        """
        # A stage is a step of a pipeline, with its own group and internal topic, and a mirror copies a Kafka
        # topic. Both are normally named after a source topic, so listing them could reveal that topic.
        group = stage_of_any_topic(name) if resource is Resource.TOPIC else name
        if resource not in (Resource.TOPIC, Resource.GROUP) or not group:
            return False
        mirror_topic = mirrored_topic(group)
        if mirror_topic is None and not pipeline_of_stage(group):
            return False
        if self._must_see_all_stages(client, group):
            return False

        # Find the topics that the name reveals. A client that may run the stage as a worker always sees it.
        applicable_acls = [*self._acls_for_resource(resource, name)]
        if mirror_topic is not None:
            reserved_prefix = mirror_group("")
            revealed_topics = [mirror_topic]
        elif self._may_run_stage(client, group):
            return False
        else:
            reserved_prefix = STAGE_PREFIX
            revealed_topics = get_namesakes().get(group, [])
            # An ACL that reveals the stage's topic must reveal its group too. A user who saw only the topic
            # would be advised by the health check to delete it.
            applicable_acls += self._acls_for_resource(Resource.TOPIC, internal_topic_of(group))

        # A missing stage is denied too. Otherwise the error would confirm a guess of a hidden stage's name.
        exists = mirror_topic is not None or group in get_namesakes()
        if exists and all(
            self.allows(client, Operation.DESCRIBE, Resource.TOPIC, topic) for topic in revealed_topics
        ):
            return False
        # The name stays hidden, unless an ACL allows it whose own name begins with the prefix of stages or
        # mirrors. Unlike a wildcard, such an ACL shows that the client is meant to see them.
        return not any(
            _is_allowing(acl) and acl.is_for(client) and acl.name.startswith(reserved_prefix)
            for acl in applicable_acls
        )

    def _must_see_all_stages(self, client: Client, group: str) -> bool:
        """Return whether the client's other permissions require it to see this stage or mirror."""
        # Users who may describe the cluster can list all groups anyway, and their health checks need them.
        if self.allows(client, Operation.DESCRIBE, Resource.CLUSTER, CLUSTER_NAME):
            return True
        # Users who run or delete a pipeline must find all its stages, or they would silently miss some.
        return self.allows(client, Operation.DELETE, Resource.GROUP, group)

    def _may_run_stage(self, client: Client, group: str) -> bool:
        """Return whether the client may read as the stage's group, and write to its internal topic."""
        may_read = self.allows(client, Operation.READ, Resource.GROUP, group)
        return may_read and self.allows(client, Operation.WRITE, Resource.TOPIC, internal_topic_of(group))

    def allows_on_any_resource(self, client: Client, operation: Operation, resource: Resource) -> bool:
        """Return whether the client may perform the operation on at least one resource of this type
        (KIP-679).
        """
        if self.is_unrestricted(client):
            return True
        key = client.principal, client.host, operation, resource
        decision = self._any_resource_decisions.get(key)
        if decision is None:
            if len(self._any_resource_decisions) >= _DECISIONS_MAX:
                self._any_resource_decisions.clear()
            names = self._representative_names(client, operation, resource)
            decision = any(self._decide(client, operation, resource, name) for name in names)
            self._any_resource_decisions[key] = decision
        return decision

    def _representative_names(
        self, client: Client, operation: Operation, resource: Resource
    ) -> Iterator[str]:
        """Yield one example resource name for each ALLOW rule that grants this operation to the client.

        The caller tests these names against the DENY rules, to find out whether the client has access to any
        resource. Each name is chosen so that a DENY rule which covers it also covers everything else that its
        ALLOW rule grants.
        """
        sufficient = {Operation.ALL, operation, *_IMPLIED_BY.get(operation, ())}
        for (kind, name), acls in chain(self._literal_acls.items(), self._prefixed_acls.items()):
            if resource is Resource.TRANSACTIONAL_ID and kind in (Resource.GROUP, Resource.TOPIC):
                # An ACL on a group or topic can implicitly allow the transactional ids of a mirror (a job
                # that copies a Kafka topic). Those ids have the form "<mirror's group>/...", so yield an
                # example of that form too.
                yield f"{name if kind is Resource.GROUP else mirror_group(name)}/\0"
            if kind is not resource:
                continue
            for acl in acls:
                if acl.permission is Permission.ALLOW and acl.operation in sufficient and acl.is_for(client):
                    if acl.pattern is Pattern.PREFIXED:
                        yield f"{name}\0"  # No real resource has this name, so no literal ACL can deny it.
                    else:
                        yield "\0" if name == ANY_NAME else name

    def is_unrestricted(self, client: Client) -> bool:
        """Return whether the client may do everything, regardless of ACLs."""
        return self.is_open or client.is_trusted or client.principal in self._super_users

    def _decide(self, client: Client, operation: Operation, resource: Resource, name: str) -> bool:
        return _is_allowing(self.find_deciding_acl(client, operation, resource, name))

    def find_deciding_acl(
        self, client: Client, operation: Operation, resource: Resource, name: str
    ) -> Acl | None:
        """Return the ACL that allows or denies the operation, or None if no ACL applies and it is denied by
        default.

        Super users and trusted clients get no special treatment here.
        """
        direct = self._find(client, operation, resource, name)
        # A mirror copies a Kafka topic. Some permissions imply access to its group and transactional ids,
        # unless an ACL names those directly.
        implied_by_mirror = self._find_for_mirror(client, operation, resource, name)
        if implied_by_mirror is not None:
            return direct or implied_by_mirror

        # The ACLs of a pipeline's group also apply to the internal groups and topics of its stages.
        candidates = [direct]
        if resource is Resource.GROUP and (pipeline := pipeline_of_stage(name)):
            candidates.append(self._find(client, operation, resource, pipeline))
        elif resource is Resource.TOPIC and (pipeline := pipeline_of_stage_topic(name)):
            # A user who may describe or delete a pipeline's consumer group may also describe or delete the
            # pipeline's internal topics. The commands `raftlog groups describe` and `raftlog groups delete`
            # need this, because they cover those topics too.
            if operation in (Operation.DESCRIBE, Operation.DELETE):
                candidates.append(self._find(client, operation, Resource.GROUP, pipeline))
        else:
            return direct
        # A pipeline's workers may use those groups and topics without ACLs of their own.
        if operation in _WORKER_OPERATIONS:
            candidates.append(self._find_for_worker(client, pipeline))

        # False sorts before True, so a DENY rule takes precedence over every ALLOW rule.
        return min(filter(None, candidates), key=_is_allowing, default=None)

    def _find_for_mirror(
        self, client: Client, operation: Operation, resource: Resource, name: str
    ) -> Acl | None:
        """Return an ACL that implicitly allows this operation on the group or transactional id of a mirror
        (which copies a Kafka topic). Return None if there is no such ACL.
        """
        group, slash, _ = name.partition("/")
        if (topic := mirrored_topic(group)) is None:
            return None
        if resource is Resource.GROUP and operation is Operation.DESCRIBE and not slash:
            needed = [self._find(client, Operation.READ, Resource.TOPIC, topic)]
        elif resource is Resource.TRANSACTIONAL_ID and slash:
            # A client may use a mirror's transactional ids if it may read the mirror's group and write to the
            # mirror's topic. A wildcard ACL for all groups does not count here. Many users have such an ACL,
            # and it must not give them the right to use transactions.
            needed = [
                self._find(client, Operation.READ, Resource.GROUP, group, allows_by_wildcard=False),
                self._find(client, Operation.WRITE, Resource.TOPIC, topic),
            ]
        else:
            return None
        return needed[0] if all(map(_is_allowing, needed)) else None

    def _find_for_worker(self, client: Client, pipeline: str) -> Acl | None:
        """Return the ACL that allows the client to be a worker of this pipeline, or None if there is none.

        A client counts as a worker if it may read the pipeline's group, and may also write with the group's
        transactional ids. Permission to read the group is not enough, because every consumer could then
        create and fill the pipeline's internal topics. A wildcard ACL for all groups does not count either.
        Many users have such an ACL, and the internal topics hold copies of records that those users may not
        read.
        """
        # The client must be allowed to use every transactional id of the form "<pipeline>-<random>". To test
        # that, look up the made-up id "<pipeline>-\0", which only a prefix ACL or a wildcard ACL can match.
        writes = self._find(client, Operation.WRITE, Resource.TRANSACTIONAL_ID, f"{pipeline[:200]}-\0")
        reads = self._find(client, Operation.READ, Resource.GROUP, pipeline, allows_by_wildcard=False)
        return reads if _is_allowing(writes) and _is_allowing(reads) else None

    def _find(
        self,
        client: Client,
        operation: Operation,
        resource: Resource,
        name: str,
        *,
        allows_by_wildcard: bool = True,
    ) -> Acl | None:
        """Return the ACL that decides access to this resource by Kafka's rules, without the special rules for
        pipelines.
        """
        sufficient = {Operation.ALL, operation, *_IMPLIED_BY.get(operation, ())}
        first_allowing: Acl | None = None
        # Keep searching after an ALLOW rule, because a DENY rule takes precedence.
        for acl in self._acls_for_resource(resource, name):
            if not acl.is_for(client):
                continue
            if acl.permission is Permission.ALLOW:
                is_counted = allows_by_wildcard or acl.name != ANY_NAME
                if first_allowing is None and is_counted and acl.operation in sufficient:
                    first_allowing = acl
            elif acl.operation in (Operation.ALL, operation):
                return acl
        return first_allowing

    def _acls_for_resource(self, resource: Resource, name: str) -> Iterator[Acl]:
        yield from self._literal_acls.get((resource, name), ())
        if name != ANY_NAME:
            yield from self._literal_acls.get((resource, ANY_NAME), ())
        for size in self._prefix_sizes.get(resource, ()):
            if size > len(name):
                break
            yield from self._prefixed_acls.get((resource, name[:size]), ())


def _is_allowing(acl: Acl | None) -> bool:
    return acl is not None and acl.permission is Permission.ALLOW
