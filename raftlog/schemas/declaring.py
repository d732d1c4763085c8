"""Writes the schema that a user should declare if a field of JSON has values of several types."""

from collections.abc import Mapping

from raftlog.schemas.json_rows import EXACT_MAX
from raftlog.schemas.shapes import INT64_MAX, NonFinite, Objects, Shape


def advice_to_declare(seen: Objects, argument: str = "schema") -> str:
    """Return the advice to pass a schema, as ``argument``, for the JSON objects that ``seen`` summarizes."""
    # A dead letter's reason is cut off at some length, so the schema, which may be long, comes last.
    return (
        "declare the types. A numeric column also accepts a number in quotation marks, and pa.json_() "
        f"accepts any value, as JSON text. With pyarrow imported as pa, pass "
        f"{argument}=pa.schema({_fields(seen.fields)})"
    )


def _fields(shapes: Mapping[str, Shape]) -> str:
    return "{" + ", ".join(f"{name!r}: {_type_of(shape)}" for name, shape in shapes.items()) + "}"


def _type_of(shape: Shape) -> str:
    """Return the Python expression of an Arrow type for the values that ``shape`` summarizes."""
    kinds = shape.kinds
    if shape.empties - kinds:  # A declared column does not read [] or {} as null.
        return "pa.json_()"
    if kinds == {dict} and shape.any_name is not None:
        return f"pa.map_(pa.string(), {_type_of(shape.any_name)})"
    if kinds == {dict}:
        return f"pa.struct({_fields(shape.names)})"
    if kinds == {list}:
        return f"pa.list_({_type_of(shape.items or Shape())})"
    if kinds == {bool}:
        return "pa.bool_()"
    if str in kinds and kinds <= {str, NonFinite}:
        return "pa.string()"

    # Strings among numbers are most often numbers in quotation marks.
    numbers = kinds - {str}
    if numbers == {int} and shape.largest <= INT64_MAX:
        return "pa.int64()"
    if numbers and numbers <= {int, float, NonFinite} and shape.largest <= EXACT_MAX:
        return "pa.float64()"
    return "pa.json_()"
