"""Describes the fields of named tuples in the API reference, by their comments."""

import ast
import inspect
import textwrap


def comments_of_fields(named_tuple: type) -> dict[str, str]:
    """Returns the comments above and beside each field that has any."""
    source = textwrap.dedent(inspect.getsource(named_tuple))
    lines = source.splitlines()
    comments = {}
    for node in ast.parse(source).body[0].body:
        if not (isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)):
            continue
        first = node.lineno - 1
        while lines[first - 1].lstrip().startswith("#"):
            first -= 1
        parts = [line.partition("# ")[2] for line in lines[first : node.end_lineno]]
        if any(parts):
            comments[node.target.id] = " ".join(part for part in parts if part)
    return comments


def list_fields(app, what, name, obj, options, lines):
    """Adds the fields of a named tuple to its docstring, unless that lists them."""
    if what != "class" or not hasattr(obj, "_fields") or "Attributes:" in lines:
        return
    lines.append("")
    for field, comment in comments_of_fields(obj).items():
        lines.append(f":ivar {field}: {comment}")


def skip_field(app, what, name, obj, skip, options):
    """Hides Python's own entry for a field, which reads "Alias for field number 0"."""
    return True if (inspect.getdoc(obj) or "").startswith("Alias for field") else None
