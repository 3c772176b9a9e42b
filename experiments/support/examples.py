"""The programs in `docs/examples`, as modules."""

import importlib.util
from pathlib import Path
from types import ModuleType

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"


def load(name: str, folder: Path = EXAMPLES) -> ModuleType:
    """Imports a program from its file, once for each call.

    Args:
      name: Name of the file, without ".py".
      folder: Folder of the file.

    Returns:
      The module.
    """
    spec = importlib.util.spec_from_file_location(name, folder / f"{name}.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module
