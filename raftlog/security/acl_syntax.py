"""Parses and formats ACLs in their human-readable syntax: ``allow ann read topic orders``.

The same words are the arguments of ``raftlog acls`` and of :meth:`raftlog.Log.allow`. Error messages suggest
what was probably meant.
"""

import difflib
import ipaddress
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, Final

from raftlog.errors import ConfigError
from raftlog.security.acls import (
    ANY_HOST,
    ANY_NAME,
    CLUSTER_NAME,
    Acl,
    AclFilter,
    Operation,
    Pattern,
    Permission,
    Resource,
)
from raftlog.security.users import ANONYMOUS, ANYONE, TRUSTED
from raftlog.util.names import validate_topic_name
from raftlog.util.visible import shell_word

EVERYBODY: Final = "everybody"
"""The keyword for the principal User:*, which a shell would expand as a file name pattern."""
_USER: Final = "User:"
_NAME_MAX: Final = 1000
_RESOURCE_BY_KEYWORD: Final = {
    "topic": Resource.TOPIC,
    "group": Resource.GROUP,
    "transactional-id": Resource.TRANSACTIONAL_ID,
    "cluster": Resource.CLUSTER,
}
_PLURAL_KEYWORDS: Final = {
    f"{word}s": kind for word, kind in _RESOURCE_BY_KEYWORD.items() if kind is not Resource.CLUSTER
}
"""Maps the plural keywords, such as "topics", to their resource types. A plural means all resources of that
type.
"""
_KEYWORD_BY_RESOURCE: Final = {kind: word for word, kind in _RESOURCE_BY_KEYWORD.items()}
_OPERATIONS_BY_RESOURCE: Final = {
    Resource.TOPIC: "read write create delete alter describe describe-configs alter-configs",
    Resource.GROUP: "read delete describe describe-configs alter-configs",
    Resource.TRANSACTIONAL_ID: "write describe",
    Resource.CLUSTER: "create alter describe cluster-action describe-configs alter-configs idempotent-write",
}
"""The operations that requests can require for each resource type, as in Apache Kafka."""


def parse_user(text: str) -> str:
    """Validate and return a user name. It must not look like a principal.

    Raises:
        ConfigError: the name is invalid or reserved.
    """
    if isinstance(text, str) and len(text) > _NAME_MAX:
        raise ConfigError(f"a user name must have at most {_NAME_MAX} characters, got {len(text)}")
    if not isinstance(text, str) or not text or not text.isprintable():
        raise ConfigError(f"a user name must have 1 to {_NAME_MAX} printable characters, got {text!r}")
    if text.lower().startswith(_USER.lower()):
        raise ConfigError(
            f"expected a user name, but {text!r} is a principal: the user's name is {text[len(_USER) :]!r}"
        )
    if text == EVERYBODY or _USER + text in (ANYONE, ANONYMOUS, TRUSTED):
        raise ConfigError(f"{text!r} is reserved, and cannot be used as a user name")
    return text


def parse_new_user(text: str) -> str:
    """Validate and return the name of a user who is being added.

    Raises:
        ConfigError: the name is invalid or reserved, or would look like another name.
    """
    if parse_user(text) != text.strip():
        raise ConfigError(f"a user name must not begin or end with a space, got {text!r}")
    return text


def parse_principal(text: str) -> str:
    """Return the principal for a user name, a principal, or the keyword "everybody".

    Raises:
        ConfigError: the text is none of these.
    """
    if text in (EVERYBODY, "*"):
        return ANYONE
    if isinstance(text, str) and text.startswith(_USER):
        check_principal(text)
        return text
    return _USER + parse_user(text)


def check_principal(text: str) -> None:
    """Raise ConfigError if the text is not a valid principal."""
    if len(text) > _NAME_MAX:
        raise ConfigError(
            f"a principal must have at most {_NAME_MAX} characters, including {_USER!r}, got {len(text)}"
        )
    if text.startswith(_USER) and len(text) > len(_USER):
        return

    kind, colon, name = text.rpartition(":")
    if text == _USER or not (name or kind):
        raise ConfigError(f"{text!r} has no user name: write a principal as 'User:ann'")
    problem = f"principals of type {kind!r} are not supported" if colon else "it has no type"
    raise ConfigError(f"{text!r} is not a valid principal, because {problem}: did you mean {_USER + name!r}?")


def parse_host(text: str) -> str:
    """Return an IP address in the canonical form that connections report, or "*".

    Raises:
        ConfigError: the text is neither an IP address nor "*".
    """
    if text == ANY_HOST:
        return text
    try:
        return str(ipaddress.ip_address(text))
    except ValueError:
        raise ConfigError(
            f"host {text!r} is not an IP address: give the client's address, such as 10.0.0.7, or '*' for "
            "any; host names and ranges are not supported"
        ) from None


def parse_resource(kind: str, name: str | None = None, *, prefix: bool = False) -> tuple[Resource, str]:
    """Return a resource's type and name. The name is ANY_NAME for all resources of a type.

    Raises:
        ConfigError, InvalidTopic: the type or the name is invalid.
    """
    if kind in _PLURAL_KEYWORDS:
        if name is not None or prefix:
            raise ConfigError(
                f"{kind!r} means all {kind} and takes no name: to select a single {kind[:-1]}, write "
                f"'{kind[:-1]} {name or 'NAME'}'"
            )
        return _PLURAL_KEYWORDS[kind], ANY_NAME

    resource = _RESOURCE_BY_KEYWORD.get(kind)
    if resource is None:
        raise ConfigError(f"unknown resource {kind!r}{_suggestion(kind.replace('_', '-'), RESOURCES)}")
    if resource is Resource.CLUSTER:
        if name not in (None, CLUSTER_NAME) or prefix:
            raise ConfigError(f"there is only one cluster: write 'cluster' without {name or '--prefix'!r}")
        return resource, CLUSTER_NAME
    if not name:
        raise ConfigError(f"the name of the {kind} is missing: give a name, or write '{kind}s' for all")
    check_name(resource, name, prefix)
    return resource, name


def check_name(resource: Resource, name: str, prefix: bool) -> None:
    """Raise ConfigError or InvalidTopic if ``name`` is not a valid name (or name prefix) for this type of
    resource.
    """
    if not 0 < len(name) <= _NAME_MAX:
        raise ConfigError(f"a resource name must have 1 to {_NAME_MAX} characters, got {len(name)}")
    if resource is Resource.CLUSTER and (name != CLUSTER_NAME or prefix):
        raise ConfigError(f"the cluster's name in ACLs must be {CLUSTER_NAME!r}, got {name!r}")
    if resource is Resource.TOPIC and name != ANY_NAME and not (prefix and name in (".", "..")):
        validate_topic_name(name)


def parse_operations(text: str, resource: Resource) -> list[Operation]:
    """Parse a comma-separated list of operations, such as "read,write".

    Raises:
        ConfigError: an operation is unknown, or does not apply to this type of resource.
    """
    operations = _split_operations(text)
    applicable = ["all", *_OPERATIONS_BY_RESOURCE[resource].split()]
    for operation in operations:
        word = describe_operation(operation)
        if word not in applicable:
            raise ConfigError(
                f"{word} does not apply to a {_KEYWORD_BY_RESOURCE[resource]}: the valid operations are "
                f"{', '.join(applicable)}"
            )
    return operations


def _split_operations(text: str) -> list[Operation]:
    operations = []
    for given in text.split(","):
        word = given.strip().lower().replace("_", "-")
        if word not in OPERATIONS:
            raise ConfigError(f"unknown operation {given!r}{_suggestion(word, OPERATIONS)}")
        operations.append(OPERATIONS[word])
    return operations


def parse_acls(
    permission: Permission,
    user: str,
    operations: str | Iterable[str],
    resource: str,
    name: str | None = None,
    *,
    prefix: bool = False,
    host: str = ANY_HOST,
) -> tuple[Acl, ...]:
    """Build the ACLs for one human-readable rule, one ACL per operation.

    Args:
        permission: whether to allow or deny the operations.
        user: a user name, or the keyword "everybody".
        operations: the operations, such as "read" or "read,write".
        resource: "topic", "group", "transactional-id" or "cluster". The plural means all resources of that
            type.
        name: the name of the resource.
        prefix: whether the rule applies to all resources whose names begin with ``name``.
        host: the IP address that the user connects from.

    Raises:
        ConfigError, InvalidTopic: a word is unknown, or the words do not fit together.
    """
    words: list[Any] = [operations]
    if isinstance(operations, Iterable) and not isinstance(operations, str):
        words = list(operations)
    for word in (*words, resource, name or "", host):
        if not isinstance(word, str):
            raise ConfigError(
                f"an ACL's operations, resource type, resource name and host must be strings, got {word!r}"
            )

    kind, resource_name = parse_resource(resource, name, prefix=prefix)
    pattern = Pattern.PREFIXED if prefix else Pattern.LITERAL
    principal = parse_principal(user)
    address = parse_host(host)
    return tuple(
        Acl(
            resource=kind,
            name=resource_name,
            pattern=pattern,
            principal=principal,
            host=address,
            operation=operation,
            permission=permission,
        )
        for operation in parse_operations(",".join(words), kind)
    )


def parse_selection(
    words: Sequence[str], *, prefix: bool = False, host: str | None = None
) -> Callable[[Acl], bool]:
    """Return a predicate that selects ACLs, using the same words that create them. Omitted words match
    anything.

    Args:
        words: optionally "allow" or "deny", followed by a user, operations, a resource type and a resource
            name.
        prefix: select only prefixed ACLs.
        host: select only ACLs for this address.

    Raises:
        ConfigError, InvalidTopic: the words cannot describe any ACL.
    """
    remaining = list(words)
    permission = None
    if remaining and remaining[0] in ("allow", "deny"):
        permission = Permission[remaining.pop(0).upper()]
    if not 1 <= len(remaining) <= 4:
        raise ConfigError(
            f"expected 1 to 4 words after allow or deny, got {len(remaining)}: select ACLs with "
            "[allow|deny] USER [OPERATION [RESOURCE [NAME]]]"
        )

    # The remaining words are the user, the operations, the resource type and the resource name.
    kind, name, pattern = _parse_selected_resource(remaining[2:], prefix=prefix)

    address = None if host is None else parse_host(host)
    acl_filter = AclFilter(
        resource=kind,
        name=name,
        pattern=pattern,
        principal=parse_principal(remaining[0]),
        host=address,
        permission=permission,
    )
    operations = _split_operations(remaining[1]) if len(remaining) > 1 else list(Operation)
    return lambda acl: acl_filter.matches(acl) and acl.operation in operations


def _parse_selected_resource(
    words: Sequence[str], *, prefix: bool
) -> tuple[Resource | None, str | None, Pattern | None]:
    """Return the type, name and pattern that up to two words select. None matches anything.

    A singular keyword alone, such as "topic", selects the type's ACLs with any name. A plural stands for the
    name "*".
    """
    names_a_resource = len(words) == 2 or (len(words) == 1 and words[0] not in _KEYWORD_BY_RESOURCE.values())
    if names_a_resource:
        kind, name = parse_resource(*words, prefix=prefix)
        return kind, name, Pattern.PREFIXED if prefix else Pattern.LITERAL
    if prefix:
        raise ConfigError("--prefix needs a resource name to use as the prefix")
    return _RESOURCE_BY_KEYWORD[words[0]] if words else None, None, None


def check_acl(acl: Acl) -> None:
    """Raise ConfigError or InvalidTopic if an ACL has an invalid principal, host or resource name."""
    check_principal(acl.principal)
    parse_host(acl.host)
    check_name(acl.resource, acl.name, acl.pattern is Pattern.PREFIXED)


def describe_acl(acl: Acl) -> str:
    """Format an ACL as the ``raftlog acls`` arguments that create it."""
    words = [
        acl.permission.name.lower(),
        describe_principal(acl.principal),
        describe_operation(acl.operation),
    ]
    if acl.pattern is Pattern.PREFIXED:
        words += [_KEYWORD_BY_RESOURCE.get(acl.resource, acl.resource.name.lower()), acl.name, "--prefix"]
    else:
        words += describe_resource(acl.resource, acl.name)
    if acl.host != ANY_HOST:
        words += ["--from", acl.host]
    return " ".join(map(shell_word, words))


def describe_operation(operation: Operation) -> str:
    """Format an operation in the human-readable syntax, such as "describe-configs"."""
    return operation.name.lower().replace("_", "-")


def describe_principal(principal: str) -> str:
    """Format a principal in the human-readable syntax, which omits "User:" where that is unambiguous."""
    if principal == ANYONE:
        return EVERYBODY
    name = principal.removeprefix(_USER)
    return principal if name == EVERYBODY or name.lower().startswith(_USER.lower()) else name


def describe_resource(resource: Resource, name: str) -> list[str]:
    """Format a resource in the human-readable syntax: its type, followed by its name if it needs one."""
    word = _KEYWORD_BY_RESOURCE.get(resource, resource.name.lower())
    if resource is Resource.CLUSTER:
        return [word]
    return [f"{word}s"] if name == ANY_NAME else [word, name]


OPERATIONS: Final = {describe_operation(operation): operation for operation in Operation}
RESOURCES: Final = (*_RESOURCE_BY_KEYWORD, *_PLURAL_KEYWORDS)


def _suggestion(word: str, known: Collection[str]) -> str:
    close = difflib.get_close_matches(word, known, n=1)
    return f": did you mean {close[0]!r}?" if close else f": expected one of {', '.join(known)}"
