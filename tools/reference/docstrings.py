"""An extension of Griffe that prepares raftlog's docstrings for the API pages, which mkdocstrings renders.

The docstrings use the roles and literal blocks of reStructuredText, whereas mkdocstrings expects Markdown.
"""

import re
from functools import partial
from typing import Any, Final

import griffe

from tools.manual import anchor
from tools.reference import errors
from tools.reference.markdown import prose

_REFERENCE: Final = re.compile(r"\[`([^`]+)`\]\(api:([\w.]+)\)")
_CONSTANT: Final = re.compile(r"""[-+*/ \d._e]+|'[^']*'""")
_PROTOCOLS: Final = {
    "__enter__": "`with`",
    "__aenter__": "`async with`",
    "__iter__": "`for`",
    "__aiter__": "`async for`",
    "__await__": "`await`",
    "__len__": "`len()`",
    "__getitem__": "`[…]`",
    "__contains__": "`in`",
}


class Docstrings(griffe.Extension):
    """Converts the docstrings, and hides the members that only raftlog itself uses."""

    def on_object(self, *, obj: griffe.Object, **kwargs: Any) -> None:
        if docstring := obj.docstring or _inherited_docstring(obj):
            obj.docstring = _Markdown(docstring.value, parent=obj)

    def on_attribute_instance(self, *, attr: griffe.Attribute, agent: Any, **kwargs: Any) -> None:
        """Hide the attributes that a constructor assigns, unless they have a docstring."""
        is_in_constructor = agent.current.is_function
        if is_in_constructor and not attr.docstring and attr.parent is not None:
            attr.parent.del_member(attr.name)

    def on_class(self, *, cls: griffe.Class, **kwargs: Any) -> None:
        """Hide the constructor unless the class documents its arguments. Users do not call the others."""
        if "__init__" in cls.members and not (cls.docstring and "Args:" in cls.docstring.value):
            cls.del_member("__init__")

    def on_function(self, *, func: griffe.Function, **kwargs: Any) -> None:
        """Show the value of a default that is the name of a number or a string."""
        for parameter in func.parameters:
            if isinstance(parameter.default, griffe.ExprName):
                constant = _look_up(func, parameter.default.canonical_path)
                if constant and constant.is_attribute and _CONSTANT.fullmatch(str(constant.value)):
                    parameter.default = constant.value


class _Markdown(griffe.Docstring):
    """A docstring that is converted only if a page shows it."""

    def parse(self, *args: Any, **kwargs: Any) -> list[griffe.DocstringSection]:
        obj, text = self.parent, self.value
        assert obj is not None
        if obj.is_class:
            if obj.name == "Log":
                # The docstring lists the members without roles, which would make `help()` hard to read.
                text = re.sub(r"``(\w+)``", r":meth:`\1`", text)
            if uses := [word for name, word in _PROTOCOLS.items() if name in obj.all_members]:
                text += f"\n\nObjects of this class support {', '.join(uses)}."
        text = prose(text, partial(_find_link, obj))
        # An optional reference stays plain text if no page describes its target.
        text = _REFERENCE.sub(r'<autoref identifier="\2" optional><code>\1</code></autoref>', text)
        return [griffe.DocstringSectionText(text)]


def _inherited_docstring(obj: griffe.Object) -> griffe.Docstring | None:
    if not isinstance(obj.parent, griffe.Class):
        return None
    overridden = (base.members[obj.name] for base in obj.parent.mro() if obj.name in base.members)
    return next((each.docstring for each in overridden if each.docstring), None)


def _look_up(obj: griffe.Object, path: str) -> Any:
    """Return the definition that a dotted path leads to, or None if raftlog has none."""
    try:
        found = obj.modules_collection[path]
        return found.final_target if found.is_alias else found
    except KeyError, griffe.AliasResolutionError:
        return None


def _find_link(obj: griffe.Object, name: str) -> str | None:
    """Return the link target for a name in the docstring of ``obj``, or None if the name is unknown."""
    if (last := name.rpartition(".")[2]) in errors.classes():
        return f"errors.md#{anchor(last)}"

    owner = obj if obj.is_class else obj.parent or obj
    package = "raftlog.aio" if "aio" in obj.module.name else "raftlog"
    for scope in (f"{owner.path}.", f"{package}.", f"{obj.module.path}.", "", "raftlog.", "raftlog.Log."):
        if found := _look_up(obj, scope + name):
            return f"api:{found.path}"
    return None
