"""`python -m decentral_jax check`: whether the library works on these devices."""
