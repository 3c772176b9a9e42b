"""Another version of the library in the same process, to time both side by side."""

import importlib
import sys
from pathlib import Path
from types import ModuleType

from experiments.errors import UsageError

PACKAGE = "decentral_jax"


def imported(checkout: Path, *modules: str) -> ModuleType:
    """Imports the library from another checkout, and leaves `import` as it is.

    Modules that the package imports at their first use come from this version, unless
    `modules` names them.
    """
    if not (checkout / PACKAGE / "__init__.py").is_file():
        raise UsageError(
            f"{checkout} has no package {PACKAGE}: create a checkout, for example by "
            f"`git worktree add {checkout} ce9a44b`."
        )
    current_modules = _pop_modules()
    sys.path.insert(0, str(checkout))
    try:
        for module in modules:
            importlib.import_module(f"{PACKAGE}.{module}")
        return importlib.import_module(PACKAGE)
    finally:
        del sys.path[0]
        _pop_modules()
        sys.modules.update(current_modules)


def _pop_modules() -> dict[str, ModuleType]:
    """Removes the library's modules from those that Python knows, and returns them."""
    names = [name for name in sys.modules if name.partition(".")[0] == PACKAGE]
    return {name: sys.modules.pop(name) for name in names}
