"""Optimizers with the settings that are usual for their kind of model."""

import jax
import optax

WEIGHT_DECAY = 0.1


def adamw(rate: optax.Schedule, b2: float = 0.999) -> optax.GradientTransformation:
    """Constructs AdamW for a language model, with clipped gradients."""
    return _clipped(optax.adamw(rate, b2=b2, weight_decay=WEIGHT_DECAY))


def muon(
    rate: optax.Schedule, decay: float = WEIGHT_DECAY
) -> optax.GradientTransformation:
    """Constructs Muon for a language model, with clipped gradients."""

    def matrices(params):
        # Embeddings and vectors take steps of Adam.
        return jax.tree.map_with_path(
            lambda path, x: (
                optax.contrib.MuonDimensionNumbers()
                if "kernel" in jax.tree_util.keystr(path)
                else None
            ),
            params,
        )

    return _clipped(
        optax.contrib.muon(
            rate,
            weight_decay=decay,
            adam_weight_decay=decay,
            muon_weight_dimension_numbers=matrices,
            consistent_rms=0.2,
        )
    )


def momentum_sgd(
    rate: optax.ScalarOrSchedule, decay: float = 5e-4
) -> optax.GradientTransformation:
    """Constructs SGD with momentum and weight decay, for a convolutional network."""
    return optax.chain(optax.add_decayed_weights(decay), optax.sgd(rate, momentum=0.9))


def _clipped(optimizer: optax.GradientTransformation) -> optax.GradientTransformation:
    return optax.chain(optax.clip_by_global_norm(1.0), optimizer)
