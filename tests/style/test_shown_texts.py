"""Checks that shell quoting and the display of addresses are not reimplemented.

Python has one function for each, and the console has one quoting function of its own.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).parents[2] / "raftlog"
VISIBLE = "util/visible.py"
VALUE = "\0"
COMMANDS = "|".join(path.stem for path in (PACKAGE / "cli").glob("[a-z]*.py") if path.stem != "cluster")
COMMAND_WITH_VALUE = re.compile(rf"`(raftlog|ray|pip) [^`]*{VALUE}|^raftlog ({COMMANDS}) .*{VALUE}")
ADDRESS = re.compile(r"(^|[._])(url|uri|endpoint|servers|oauth_keys)$")
SHOWN_AS_THEY_ARE = re.compile(r"(bucket|old|new|current|requested|served|command|shown)[._]url$")
"""Addresses that are safe to print. Archive URLs have passed `open_bucket`, which rejects URLs with secrets.
`served` is the console's link, which the user needs in full, and a `shown_url` has already been redacted.
"""
OWN_URLS = ("archive/folder_bucket.py", "archive/object_store.py")
"""The bucket implementations, which may print their own URLs."""
SECRETS = {"secret", "password", "server_key", "stored_key"}
JS_COMMAND = re.compile(r"(?<!function )\bcommand\((?!\"raftlog [a-z -]+\"[,)])")


def own_quoting(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the imports of shlex, and the suggested commands that have a value formatted into them."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import | ast.ImportFrom) and "shlex" in ast.unparse(node).split():
            yield node
        elif isinstance(node, ast.JoinedStr):
            text = "".join(each.value if isinstance(each, ast.Constant) else VALUE for each in node.values)
            if COMMAND_WITH_VALUE.search(text):
                yield node
        elif is_logging(node):
            texts = [str(each.value) for each in node.args if isinstance(each, ast.Constant)]
            if any(COMMAND_WITH_VALUE.search(re.sub("%[sr]", VALUE, each)) for each in texts):
                yield node


def is_logging(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr in ("debug", "info", "warning", "error", "exception", "log")
    )


def bare_addresses(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the unredacted addresses in messages and log lines. An f-string that only appends a path to an
    address builds a URL, and is allowed.
    """
    for node in ast.walk(tree):
        values = []
        if isinstance(node, ast.JoinedStr):
            words = "".join(each.value for each in node.values if isinstance(each, ast.Constant))
            if re.search(r"[ =(]", words):
                values = [each.value for each in node.values if isinstance(each, ast.FormattedValue)]
        elif is_logging(node):
            values = node.args
        for value in values:
            if isinstance(value, ast.Name | ast.Attribute):
                name = ast.unparse(value)
                if ADDRESS.search(name) and not SHOWN_AS_THEY_ARE.search(name):
                    yield value


def open_secrets(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the secret fields that would appear in their class's repr."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef) and all(
            getattr(one, "name", "") != "__repr__" for one in node.body
        ):
            for each in node.body:
                is_secret = isinstance(each, ast.AnnAssign) and ast.unparse(each.target) in SECRETS
                if is_secret and "repr=False" not in ast.unparse(each):
                    yield each


RULES = {
    # job_settings.py is exempt, because Ray runs a job's command in /bin/sh. That shell lacks the $'…'
    # syntax that raftlog's own quoting function produces.
    own_quoting: (
        r"shlex|`(raftlog|ray|pip) [^`\n]*[{%\"]|f\"raftlog ",
        (VISIBLE, "deployment/on_ray/job_settings.py"),
    ),
    bare_addresses: (r"(url|uri|endpoint|servers|oauth_keys)(!r)?[},)]", OWN_URLS),
    open_secrets: (rf"(?m)^ +({'|'.join(SECRETS)}):.*[^,]$", ()),
}
"""Maps each rule to a regular expression and to the files that are exempt. Only files that match the
expression are parsed, because parsing all of them is slow.
"""


@pytest.mark.parametrize("rule", RULES)
def test_python_code_escapes_the_texts_that_it_shows(rule) -> None:
    sign, allowed = RULES[rule]
    found = []
    for path in PACKAGE.rglob("*.py"):
        name, text = str(path.relative_to(PACKAGE)), path.read_text()
        if name not in allowed and re.search(sign, text):
            found += [f"{name}:{node.lineno}" for node in rule(ast.parse(text))]
    assert found == []


def test_the_console_builds_commands_in_one_place() -> None:
    for path in (PACKAGE / "console" / "static").rglob("*.js"):
        text = path.read_text()
        assert not JS_COMMAND.search(text), (
            f"{path.name}: command() must start with a literal raftlog command"
        )
        if path.name != "controls.js":
            assert not re.search(r"\bquoted\b|class: \"command\"|raftlog [a-z -]+\$\{", text), path.name


@pytest.mark.parametrize(
    ("rule", "source"),
    [
        (own_quoting, "import shlex"),
        (own_quoting, "f'see `raftlog queues delete {topic}`'"),
        (own_quoting, 'f"raftlog consume {topic}"'),
        (own_quoting, "logger.info('run `raftlog drain %s`', broker)"),
        (bare_addresses, "f'table {self.uri}'"),
        (bare_addresses, "f'archive={url!r}'"),
        (bare_addresses, "logger.info('at %s', registry.url)"),
        (open_secrets, "class Login:\n    password: str"),
    ],
)
def test_the_rules_detect_violations(rule, source) -> None:
    assert re.search(RULES[rule][0], source)
    assert list(rule(ast.parse(source)))
    assert JS_COMMAND.search("command(`raftlog consume ${topic}`)")
