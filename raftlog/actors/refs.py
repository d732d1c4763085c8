"""Ray's type of references, for annotations in packages that do not import Ray."""

from ray import ObjectRef

__all__ = ["ObjectRef"]
