"""Loads the pickles of public values that users stored with releases before 2.0.

Such a pickle names each class by the module in which it was first released, and calls a method to set the
fields that were added to a description later. raftlog's own stored formats contain no pickles.
"""

import importlib
import sys
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

MOVED: Final = {
    "raftlog.client.connections": "raftlog.client.cluster.connections",
    "raftlog.client.descriptions": "raftlog.client.admin.descriptions",
    "raftlog.client.log": "raftlog.api.log",
    "raftlog.client.process": "raftlog.client.work.work",
    "raftlog.client.processing.retry_later": "raftlog.client.work.retry_later",
    "raftlog.client.queue.blocking": "raftlog.queues.sync_queue",
    "raftlog.client.queue.dead_letter_admin": "raftlog.queues.dead_letter_admin",
    "raftlog.client.queue.task": "raftlog.queues.task",
    "raftlog.client.queue.task_admin": "raftlog.queues.task_admin",
    "raftlog.client.sync.table": "raftlog.client.consumer.sync_table",
    "raftlog.client.transaction_admin": "raftlog.client.admin.transactions",
    "raftlog.record.time_field": "raftlog.model.time_field",
    "raftlog.regrouping": "raftlog.processing.regrouping",
    "raftlog.stateful": "raftlog.model.stateful",
}
"""Maps each module that an old pickle may name to the module that has its classes now."""
_REMOVED_PACKAGES: Final = ("raftlog.client.processing", "raftlog.client.queue", "raftlog.client.sync")
_REMOVED_FIELDS: Final = ("has_tried_all",)
"""The fields that old pickles of descriptions hold, and that have no meaning any longer."""


class LoadsOldPickles:
    """A mixin for the structs whose old pickles hold some of their fields by name."""

    __slots__ = ()

    @staticmethod
    def _add_fields(pickled_fields: dict[str, bytes], struct: Any) -> Any:
        """Return a copy of the struct with the given fields.

        Old pickles look this method up by name. If it is missing, they load without these fields and raise
        no error.
        """
        # These imports would slow down `import raftlog`.
        import pickle

        import msgspec

        fields = {
            name: pickle.loads(data) for name, data in pickled_fields.items() if name not in _REMOVED_FIELDS
        }
        return msgspec.structs.replace(struct, **fields)


class MovedModuleFinder(MetaPathFinder, Loader):
    """An import hook that resolves the paths in :data:`MOVED`."""

    def find_spec(self, fullname: str, path: object, target: object = None) -> ModuleSpec | None:
        if fullname in _REMOVED_PACKAGES:
            return ModuleSpec(fullname, None, is_package=True)
        return ModuleSpec(fullname, self) if fullname in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        # An import returns whatever sys.modules holds after this call, so this replaces the empty module.
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])
