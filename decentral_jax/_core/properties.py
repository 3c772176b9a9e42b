"""A property that a released class can gain without breaking its subclasses."""

from typing import Any


class assignable_property(property):
    """A `property` whose place an assigned attribute takes, unless it has a setter."""

    @property
    def _name(self) -> str:
        return getattr(self.fget, "__name__", "")

    def __get__(self, instance: Any, owner: type | None = None) -> Any:
        # An override that calls `super()` asks for the computed value.
        is_direct = getattr(type(instance), self._name, None) is self
        if is_direct and self.fset is None and self._name in vars(instance):
            return vars(instance)[self._name]
        return super().__get__(instance, owner)

    def __set__(self, instance: Any, value: Any) -> None:
        if self.fset is None:
            vars(instance)[self._name] = value
        else:
            self.fset(instance, value)

    def __delete__(self, instance: Any) -> None:
        if self.fdel is None and self._name in vars(instance):
            del vars(instance)[self._name]
        else:
            super().__delete__(instance)
