"""Tests the textual syntax of ACLs, and the error messages for typing mistakes."""

import contextlib
import shlex

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from raftlog.errors import ConfigError, InvalidTopic
from raftlog.security.acl_syntax import (
    check_acl,
    describe_acl,
    describe_principal,
    parse_acls,
    parse_operations,
    parse_principal,
    parse_selection,
    parse_user,
)
from raftlog.security.acls import Acl, AclFilter, Operation, Pattern, Permission, Resource
from raftlog.security.settings import SecurityConfig, changed_settings
from tests.telemetry.telemetry_kit import split_by_bash


@pytest.mark.parametrize(
    ("words", "options", "fields"),
    [
        (("ann", "read", "topic", "orders"), {}, (2, "orders", 3, "User:ann", "*", 3)),
        (("ann", "write", "topic", "logs-"), {"prefix": True}, (2, "logs-", 4, "User:ann", "*", 4)),
        (("everybody", "describe", "topics"), {}, (2, "*", 3, "User:*", "*", 8)),
        (
            ("User:everybody", "all", "groups"),
            {"host": "10.0.0.7"},
            (3, "*", 3, "User:everybody", "10.0.0.7", 2),
        ),
        (("ann", "alter-configs", "cluster"), {}, (4, "kafka-cluster", 3, "User:ann", "*", 11)),
        (("CN=a b,O=c", "write", "transactional-id", "it's"), {}, (5, "it's", 3, "User:CN=a b,O=c", "*", 4)),
    ],
)
def test_acl_text_round_trips(words, options, fields):
    (acl,) = parse_acls(Permission.ALLOW, *words, **options)
    assert acl == Acl(*fields, Permission.ALLOW)
    shown = shlex.split(describe_acl(acl))
    assert shown[: len(words) + 1] == ["allow", *words]
    assert shown[len(words) + 1 :] == [
        *(["--prefix"] if "prefix" in options else []),
        *(["--from", options["host"]] if "host" in options else []),
    ]
    check_acl(acl)


def test_several_operations_produce_one_acl_each():
    acls = parse_acls(Permission.DENY, "bob", "read, WRITE", "topic", "orders")
    assert [acl.operation for acl in acls] == [Operation.READ, Operation.WRITE]
    assert acls == parse_acls(Permission.DENY, "bob", ["read", "write"], "topic", "orders")


@pytest.mark.parametrize(
    ("words", "options", "message"),
    [
        (("ann", "raed", "topic", "orders"), {}, "did you mean 'read'"),
        (("ann", "read", "topik", "orders"), {}, "did you mean 'topic'"),
        (("ann", "read", "transactional_id", "x"), {}, "did you mean 'transactional-id'"),
        (("ann", "write", "group", "billing"), {}, "write does not apply to a group"),
        (("ann", "read", "topic"), {}, "'topics' for all"),
        (("ann", "read", "topics", "orders"), {}, "'topic orders'"),
        (("ann", "alter", "cluster", "mine"), {}, "there is only one cluster"),
        (("user:ann", "read", "topics"), {}, "the user's name is 'ann'"),
        (("User:", "read", "topics"), {}, "has no user name"),
        (("User:" + "a" * 996, "read", "topics"), {}, "at most 1000 characters, including 'User:', got 1001"),
        (("ann", "read", "topics"), {"host": "laptop"}, "not an IP address"),
        (("ann", "read", "topics"), {"host": "10.0.0.0/8"}, "not an IP address"),
        (("", "read", "topics"), {}, "a user name must have 1 to"),
    ],
)
def test_error_suggests_the_intended_word(words, options, message):
    with pytest.raises(ConfigError, match=message):
        parse_acls(Permission.ALLOW, *words, **options)


def test_topic_names_in_acls_are_validated():
    with pytest.raises(InvalidTopic):
        parse_acls(Permission.ALLOW, "ann", "read", "topic", "or ders")


@pytest.mark.parametrize(
    "name", ["", "User:ann", "*", "ANONYMOUS", "raftlog", "everybody", "a\0b", "x" * 2000, None]
)
def test_invalid_user_names_are_rejected(name):
    with pytest.raises(ConfigError):
        parse_user(name)


def test_an_error_does_not_repeat_a_name_that_is_too_long():
    with pytest.raises(ConfigError, match="at most 1000 characters, got 100000") as caught:
        parse_user("x" * 100_000)
    assert "xx" not in str(caught.value)


def test_partial_acl_text_selects_matching_acls():
    acls = [
        *parse_acls(Permission.ALLOW, "ann", "read,write", "topic", "logs"),
        *parse_acls(Permission.DENY, "ann", "read", "topic", "logs", prefix=True),
        *parse_acls(Permission.ALLOW, "ann", "read", "group", "logs", host="10.0.0.7"),
        *parse_acls(Permission.ALLOW, "bob", "alter", "cluster"),
    ]

    def chosen(words, **options):
        return [acls.index(acl) for acl in acls if parse_selection(words.split(), **options)(acl)]

    assert chosen("ann") == [0, 1, 2, 3]
    assert chosen("deny ann") == [2]
    assert chosen("ann read") == [0, 2, 3]
    assert chosen("ann read topic") == [0, 2]
    assert chosen("ann read topic logs") == [0]
    assert chosen("ann read topic logs", prefix=True) == [2]
    assert chosen("ann", host="10.0.0.7") == [3]
    assert chosen("bob alter cluster") == [4]
    assert chosen("ann read topics") == chosen("everybody") == []
    for wrong in ("", "allow", "ann raed", "ann read topik", "ann read topic logs now"):
        with pytest.raises(ConfigError):
            chosen(wrong)
    with pytest.raises(ConfigError, match="needs a resource name"):
        chosen("ann read topic", prefix=True)


def test_principals_are_parsed_and_described():
    assert parse_principal("ann") == parse_principal("User:ann") == "User:ann"
    assert parse_principal(describe_principal("User:User:ann")) == "User:User:ann"
    assert parse_principal("everybody") == parse_principal("*") == "User:*"


def test_super_users_are_principals():
    assert changed_settings({"tls": "required"}, {"super_users": ["User:root"]}) == {
        "tls": "required",
        "super_users": ["User:root"],
    }
    assert changed_settings({"tls": "required"}, {"tls": None}) == {}
    for value, message in [
        ("root", "did you mean 'User:root'"),
        ("Group:ops", "principals of type 'Group' are not supported"),
    ]:
        with pytest.raises(ConfigError, match=message):
            SecurityConfig(super_users=[value])
    with pytest.raises(ConfigError, match="did you mean 'login'"):
        changed_settings({}, {"logins": "required"})


def _acl(name, pattern=Pattern.LITERAL):
    return Acl(Resource.TOPIC, name, pattern, "User:ann", "*", Operation.READ, Permission.ALLOW)


def test_filters_select_acls_by_pattern_or_by_resource_name():
    """These are the cases in KIP-290."""
    acls = [_acl("orders"), _acl("*"), _acl("ord", Pattern.PREFIXED), _acl("logs")]

    def chosen(**fields):
        return [acl.name for acl in acls if AclFilter(**fields).matches(acl)]

    assert chosen() == ["orders", "*", "ord", "logs"]
    assert chosen(name="orders") == ["orders"]
    assert chosen(name="ord") == ["ord"]
    assert chosen(name="ord", pattern=Pattern.LITERAL) == []
    assert chosen(name="orders", match=True) == ["orders", "*", "ord"]
    assert chosen(name="ord", match=True) == ["*", "ord"]
    assert chosen(pattern=Pattern.PREFIXED) == ["ord"]
    assert chosen(principal="User:bob") == chosen(operation=Operation.WRITE) == chosen(host="10.0.0.1") == []
    assert [acl for acl in acls if AclFilter.of(acls[2]).matches(acl)] == [acls[2]]


names = st.text(min_size=1, max_size=20)
topic_names = st.from_regex(r"[a-zA-Z0-9_-][a-zA-Z0-9._-]{0,20}", fullmatch=True)
addresses = st.ip_addresses().map(str)


@pytest.mark.slow
@given(data=st.data())
def test_every_acl_is_parsed_back_from_its_description(data):
    resource = data.draw(st.sampled_from([each for each in Resource if each is not Resource.USER]))
    operations = [each for each in Operation if _is_applicable(each, resource)]
    is_prefix = resource is not Resource.CLUSTER and data.draw(st.booleans())
    name = {Resource.TOPIC: topic_names, Resource.CLUSTER: st.just("kafka-cluster")}.get(resource, names)
    acl = Acl(
        resource,
        data.draw(name if is_prefix or resource is Resource.CLUSTER else name | st.just("*")),
        Pattern.PREFIXED if is_prefix else Pattern.LITERAL,
        data.draw(st.just("User:*") | names.filter(_is_user).map("User:{}".format)),
        data.draw(st.just("*") | addresses),
        data.draw(st.sampled_from(operations)),
        data.draw(st.sampled_from(Permission)),
    )
    check_acl(acl)
    line = describe_acl(acl)
    assume("\\u0000" not in line)  # A command-line argument cannot contain a NUL character.
    permission, *words = (split_by_bash if "$'" in line else shlex.split)(line)
    options = {}
    if "--from" in words[-2:]:
        *words, _, options["host"] = words
    if is_prefix:
        assert words.pop() == "--prefix"
        options["prefix"] = True
    assert parse_acls(Permission[permission.upper()], *words, **options) == (acl,)


def _is_applicable(operation, resource):
    try:
        parse_operations(operation.name, resource)
    except ConfigError:
        return False
    return True


def _is_user(name):
    try:
        parse_user(name)
    except ConfigError:
        return False
    return True


words = (
    st.sampled_from(["ann", "read", "topic", "topics", "cluster", "*", "allow", "User:", ":", ",", ""])
    | names
)


@pytest.mark.slow
@pytest.mark.parser
@given(st.lists(words, min_size=3, max_size=4), st.booleans(), words | addresses)
def test_any_input_gives_acls_or_a_config_error(given_words, prefix, host):
    for work in (
        lambda: parse_acls(Permission.ALLOW, *given_words, prefix=prefix, host=host),
        lambda: parse_selection(given_words, prefix=prefix, host=host),
    ):
        with contextlib.suppress(ConfigError, InvalidTopic):
            work()
