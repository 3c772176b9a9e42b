"""Peers are independent processes that train together, and continue if some fail.

While a `Peer` computes, it exchanges models with its neighbors in the background. It
continues without a neighbor that is too slow or has failed, and includes that neighbor
again when it comes back. The guide :doc:`/peers` has a whole program.
"""

# A map of this package. Only `_transport` and `_sockets` have a thread or sockets.
#
#   _peer, _models, _outer, _rule     the public class, and what it computes
#   _protocol, _neighbor, _transfers  its states, and how models travel
#   _routes, _membership, _node       connections, relays, and who is present
#   _wire                             the messages
#   _transport, _sockets, _key        ZeroMQ
#   _network, _simulation             the same protocol in memory
#   _records, _traces, _replay        what has happened, and its repetition

from decentral_jax.peers._peer import Peer, Pending
from decentral_jax.peers._records import Heard
from decentral_jax.peers._replay import ReplayState, replay
from decentral_jax.peers._simulation import simulate
from decentral_jax.peers._traces import Trace, arrange, load_trace

__all__ = [
    "Heard",
    "Peer",
    "Pending",
    "ReplayState",
    "Trace",
    "arrange",
    "load_trace",
    "replay",
    "simulate",
]
