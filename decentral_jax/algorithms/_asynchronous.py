"""Asynchronous algorithms."""

from decentral_jax.transforms._apam import apam

__all__ = ["apam"]
