"""Notices that another site takes the same steps as this one."""

import logging

from decentral_jax._core.wording import printable
from decentral_jax.sites import _files as files
from decentral_jax.sites._files import Record
from decentral_jax.sites._protocol._log import Model
from decentral_jax.sites._protocol._requests import Compute, Get, Steps

logger = logging.getLogger("decentral_jax.sites")

# Up to this share of the model's length, a change may be a mere rounding error.
ROUNDING = 1e-6


class Twins:
    """Compares a site's changes with those of the others, and warns once.

    Equal lengths prove nothing, because all steps of Lion have one. Nor do equal
    changes of one fragment, which may only decay. So after equal lengths in all
    fragments, the contents are compared, once for each other site.
    """

    def __init__(self, site: str):
        self._site = site
        self._equal_rounds: dict[str, int] = {}  # in a row, by the other site
        self._compared: set[str] = set()
        self._has_warned = False

    def note(self, number: int, record: Record, model: Model) -> Steps[None]:
        """Takes a round in which the site has offered a change."""
        norms = {x.site: x.squared_norm for x in record.changes.values()}
        own = norms.pop(self._site, 0.0)
        self._equal_rounds = {
            site: self._equal_rounds.get(site, 0) + 1
            for site, norm in norms.items()
            if norm == own > 0 and site not in self._compared
        }
        enough = max(len(model.fragments), 2)
        suspects = [x for x, rounds in self._equal_rounds.items() if rounds >= enough]
        if self._has_warned or not suspects:
            return
        if own <= ROUNDING**2 * (yield Compute(model.squared_norm)):
            self._equal_rounds = {}
            return
        self._compared.add(suspects[0])
        digests = yield from _digests(number, self._site)
        if digests and digests == (yield from _digests(number, suspects[0])):
            self._has_warned = True
            logger.warning(
                "the changes of this site and of %s are equal, so one of them is "
                "wasted: give each site other batches, such as with site.seed",
                printable(suspects[0]),
            )


def _digests(number: int, site: str) -> Steps[bytes]:
    """Returns those of the parts of a change; nothing if its file cannot be read."""
    content = yield Get(files.site_key(number, site, "change"), files.MAX_JSON_BYTES)
    try:
        return bytes(files.unseal(content or b"")[1])
    except ValueError:
        return b""
