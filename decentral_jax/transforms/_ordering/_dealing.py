"""The seed by which examples were dealt into the microbatches that a state orders.

An order is one of particular microbatches, but the step that updates the state never
sees their seed. So `ordered_batches` notes it for its workers, and `Checkpoints` stores
that note beside the state.
"""

import weakref
from typing import Any, Literal, NamedTuple

from decentral_jax._core.nnx import values
from decentral_jax.transforms._base._checked import states_in
from decentral_jax.transforms._ordering._ordering import OrderingState

Seed = int | None  # None stands for the given order of the examples


class _Note(NamedTuple):
    seed: Seed
    # "read": batches have used it. "stored": a restored checkpoint has it.
    # "absent": a restored checkpoint has an order, but no note.
    origin: Literal["read", "stored", "absent"]
    has_begun: bool = False  # whether the restored state has taken a step


_notes = weakref.WeakKeyDictionary[object, _Note]()  # by `Workers`


def note_to_store(workers: object) -> dict[str, Seed] | None:
    """Returns what a checkpoint of these workers must keep, as a JSON value."""
    note = _notes.get(workers)
    return None if note is None or note.origin == "absent" else {"seed": note.seed}


def restore_note(workers: object, stored: dict[str, Seed] | None, state: Any) -> None:
    """Takes the note of a checkpoint, if the restored state has an order."""
    for order in states_in(values(state), OrderingState):
        counters = order.epoch, order.position
        has_begun = any(x.addressable_data(0).any() for x in counters)
        note = (stored["seed"], "stored") if stored else (None, "absent")
        _notes[workers] = _Note(*note, has_begun)


def present_note(workers: object) -> object:
    """Returns an object that the next restore replaces, for `check_not_replaced`."""
    return _notes.get(workers)


def check_not_replaced(workers: object, earlier_note: object) -> None:
    """Raises if a state that has taken no step was the template of a later restore."""
    note = _notes.get(workers)
    if note is not earlier_note and note and note.has_begun:
        raise ValueError(
            "opt_state is at the first step, but a later state has been restored since "
            "ordered_batches was called: call it after the restore, with the restored "
            "state."
        )


def seed_to_read(
    workers: object, seed: Seed | Literal["auto"], has_begun: bool
) -> Seed:
    """Returns the seed for further batches, and notes it.

    Raises:
      ValueError: If the restored state orders the microbatches of another seed.
    """
    note = _notes.get(workers) if has_begun else None
    if seed == "auto":
        seed = note.seed if note else 0
    elif note and note.origin == "stored" and seed != note.seed:
        raise ValueError(
            f"seed must be {note.seed}, as in the restored run, got {seed}: its order "
            "is one of the microbatches of that seed. Leave the seed out to continue."
        )
    _notes[workers] = _Note(seed, "read")
    return seed
