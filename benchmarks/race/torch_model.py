"""The model and the optimizer of the race, in PyTorch."""

import numpy as np
import torch  # pyright: ignore[reportMissingImports]
from torch import nn  # pyright: ignore[reportMissingImports]
from torch.nn import functional  # pyright: ignore[reportMissingImports]

from benchmarks.race.machine import Machine
from benchmarks.race.task import B2, LARGEST_NORM


class Model(nn.Module):
    """`experiments.training.models.Transformer`, whose result is its loss."""

    def __init__(self, machine: Machine):
        super().__init__()
        self.task = machine.task
        first = {path: torch.tensor(x) for path, x in machine.first.items()}
        self.params = nn.ParameterDict(first)

    def forward(self, tokens: np.ndarray) -> torch.Tensor:
        """Returns the mean cross-entropy of rows of tokens."""
        task = self.task
        params = dict(self.params.items())
        rows = torch.from_numpy(tokens).long()

        def norm(number, x):
            scale = params[f"LayerNorm_{number}/scale"]
            bias = params[f"LayerNorm_{number}/bias"]
            return functional.layer_norm(x, scale.shape, scale, bias, eps=1e-6)

        def dense(number, x):
            kernel = params[f"Dense_{number}/kernel"]
            return functional.linear(x, kernel.T, params.get(f"Dense_{number}/bias"))

        embedding = params["Embed_0/embedding"]
        x = functional.embedding(rows[:, :-1], embedding) + params["positions"]
        for k in range(task.layers):
            heads = dense(4 * k, norm(2 * k, x)).view(*x.shape[:2], 3, task.heads, -1)
            query, key, value = heads.permute(2, 0, 3, 1, 4)
            mixed = functional.scaled_dot_product_attention(
                query, key, value, is_causal=True
            )
            x = x + dense(4 * k + 1, mixed.transpose(1, 2).reshape(x.shape))
            hidden = dense(4 * k + 2, norm(2 * k + 1, x))
            x = x + dense(4 * k + 3, functional.gelu(hidden, approximate="tanh"))
        logits = norm(2 * task.layers, x) @ embedding.T
        return functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())

    def arrays(self) -> dict[str, np.ndarray]:
        """Returns the parameters in the form in which it has got them."""
        return {path: x.detach().numpy() for path, x in self.params.items()}


def adamw(model: Model, decay: float) -> torch.optim.Optimizer:
    """Constructs the optimizer, for `update`."""
    return torch.optim.AdamW(
        model.parameters(),
        betas=(0.9, B2),
        weight_decay=decay,
        fused=True,
    )


def update(optimizer: torch.optim.Optimizer, rate: float) -> None:
    """Clips the gradients, takes a step, and forgets them."""
    [group] = optimizer.param_groups
    group["lr"] = rate
    nn.utils.clip_grad_norm_(group["params"], LARGEST_NORM, foreach=True)
    optimizer.step()
    optimizer.zero_grad()
