"""Finds the column names that Iceberg's readers cannot tell apart.

Iceberg allows names that differ only in case. However, its Java library then fails on every case-insensitive
filter of the table, even one on another column, and Spark is case-insensitive by default.
"""

import logging
from functools import lru_cache

from pyiceberg.schema import Schema, index_name_by_id, make_compatible_name

from raftlog.schemas.siblings import alias_of

logger = logging.getLogger("raftlog.data")


def compared_name(name: str) -> str:
    """Return a column's name in a form that is equal for names that collide, either in case-insensitive
    readers or after they have been escaped for data files.
    """
    return name and make_compatible_name(name.lower()).lower()


def warn_of_case_collisions(table: str, schema: Schema) -> None:
    """Warn once of each column whose name differs from that of an older column only in case.

    Release 1.1 created such columns from JSON, and a user's schema may declare them. The column is not
    renamed automatically, because queries may use its name.
    """
    first: dict[str, str] = {}
    reported: list[str] = []
    for field_id, path in sorted(index_name_by_id(schema).items()):
        older = first.setdefault(path.lower(), path)
        if older != path and not any(path.startswith(f"{parent}.") for parent in reported):
            reported.append(path)
            _warn_once(table, older, path, alias_of(schema.find_field(field_id).name))


@lru_cache(maxsize=1024)
def _warn_once(table: str, older: str, newer: str, alias: str) -> None:
    logger.warning(
        "the columns %r and %r of table %s differ only in case, so Spark and other case-insensitive readers "
        "cannot filter this table. To repair it, call table.update_schema().rename_column(%r, %r).commit() "
        "in pyiceberg. With schema='json', raftlog then writes the field to the renamed column. With any "
        "other schema, also rename the column in your Dataset",
        older,
        newer,
        table,
        newer,
        alias,
    )
