"""Predicts how long a step, and a whole run, will take on your network.

Describe the network with `Network`, or `measure` it, and pass it to `plan` with the
seconds that a step computes. :doc:`/slow_networks` explains the predictions.
"""

from decentral_jax.planning._measuring import measure
from decentral_jax.planning._network import Network
from decentral_jax.planning._plan import Plan, PlannedStep, plan
from decentral_jax.planning._to_loss import TimeToLoss

__all__ = ["Network", "Plan", "PlannedStep", "TimeToLoss", "measure", "plan"]
