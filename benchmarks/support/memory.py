"""The memory that XLA assigns to a compiled program."""

from typing import Any


def scratch_bytes(compiled: Any) -> int:
    """Returns those of a device beyond the arguments, which the results may reuse."""
    memory = compiled.memory_analysis()
    results = memory.output_size_in_bytes - memory.alias_size_in_bytes
    return memory.temp_size_in_bytes + results


def peak_bytes(compiled: Any) -> int:
    """Returns those of a device with the arguments."""
    return compiled.memory_analysis().argument_size_in_bytes + scratch_bytes(compiled)
