"""A property that a released class can gain without breaking its subclasses."""

from collections.abc import Callable
from typing import Any, Generic, TypeVar

Value = TypeVar("Value")


class assignable_property(Generic[Value]):
    """Like `property`, but an attribute that a program assigns takes its place."""

    def __init__(self, getter: Callable[[Any], Value]):
        self.fget = getter
        self.__doc__ = getter.__doc__

    def __get__(self, instance: Any, owner: type | None = None) -> Value:
        return self if instance is None else self.fget(instance)  # type: ignore
