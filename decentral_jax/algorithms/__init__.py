"""Named algorithms, as short chains of transformations.

The first argument is the optimizer that each worker runs: a learning rate or schedule
for plain SGD, or any optax optimizer. The transformations that an algorithm names
have the details.
"""

from decentral_jax._core.wording import explain_arguments, suggest_names
from decentral_jax.algorithms import (
    _asynchronous,
    _compressed,
    _decentralized,
    _local_updates,
    _send_less,
)
from decentral_jax.algorithms._asynchronous import *
from decentral_jax.algorithms._compressed import *
from decentral_jax.algorithms._decentralized import *
from decentral_jax.algorithms._local_updates import *
from decentral_jax.algorithms._send_less import *

__all__: list[str] = []
__all__ += _asynchronous.__all__
__all__ += _compressed.__all__
__all__ += _decentralized.__all__
__all__ += _local_updates.__all__
__all__ += _send_less.__all__

suggest_names(__name__)
explain_arguments(__name__, __all__)
