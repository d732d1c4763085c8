"""Describes which columns a table format allows, so that inferred columns can be chosen to suit it."""

from collections.abc import Callable
from dataclasses import dataclass

from raftlog.record.arrow import pa


@dataclass(frozen=True, kw_only=True)
class TableRules:
    """The changes that a table's schema allows. The defaults describe rows that do not go to a table."""

    widenings: tuple[tuple[pa.DataType, pa.DataType], ...] = ()
    """The pairs of numeric types for which a column can be changed from the first to the second."""
    extends_maps: bool = True
    """True if a field can be added to the structs that are the values of a map."""
    omits_empty_siblings: bool = False
    """True if a sibling column is stored only once it has a value, so that an unused one costs nothing."""
    stored_name: Callable[[str], str] | None = None
    """Returns the form in which the format compares column names. The value is None if it allows any name."""
    has_dotted_paths: bool = False
    """True if the format cannot distinguish a column ``a.b`` from the field ``b`` of a column ``a``."""
    taken_names: frozenset[str] = frozenset()
    """The names that a top-level column cannot have, because partition fields have them."""
    partitions_by_nan: bool = True
    """True if a partition column may have NaN."""
    upserted_days_max: int | None = None
    """How many days before or after 1970 a date in an upsert may be, or None if there is no limit."""

    def widens(self, present: pa.DataType, wider: pa.DataType) -> bool:
        """Return whether a column can be changed from the first type to the second."""
        return (present, wider) in self.widenings
