"""The rules of `dj.send_less`, by name."""

from typing import Any

RULES: dict[str, dict[str, Any]] = {
    "default": {},
    "streaming": {"streaming": True},
    "flat": {"outer": "flat"},
    "flat-streaming": {"outer": "flat", "streaming": True},
}
