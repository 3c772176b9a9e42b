"""The model and the optimizer of the race, in PyTorch."""

from typing import Any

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


class Muon(torch.optim.Optimizer):
    """`experiments.training.optimizers.muon`, with Adam for all but the kernels.

    PyTorch's own takes only matrices, and torchft takes only one optimizer.
    """

    def __init__(self, model: Model, decay: float):
        super().__init__(model.parameters(), {"lr": 0.0, "decay": decay, "count": 0})
        self._is_kernel = ["kernel" in path for path in model.params]

    @torch.no_grad()
    def step(self) -> None:
        """Updates the parameters from their gradients."""
        [group] = self.param_groups
        count = group["count"] = group["count"] + 1
        for param, is_kernel in zip(group["params"], self._is_kernel, strict=True):
            state, grad = self.state[param], param.grad
            if not state:
                state |= {x: torch.zeros_like(param) for x in ("mean", "square")}
            # Nesterov's momentum, without its bias.
            beta = 0.95 if is_kernel else 0.9
            step = state["mean"].lerp_(grad, 1 - beta) * (
                beta / (1 - beta ** (count + 1))
            )
            step.add_(grad, alpha=(1 - beta) / (1 - beta**count))
            if is_kernel:
                step = 0.2 * max(param.shape) ** 0.5 * _orthogonalized(step)
            else:
                square = state["square"].lerp_(grad * grad, 0.001) / (1 - 0.999**count)
                step /= square.sqrt() + 1e-8
            param.sub_(step.add_(param, alpha=group["decay"]), alpha=group["lr"])


class OuterMuon(torch.optim.Optimizer):
    """`benchmarks.race.outer_muon.outer_step`, for one fragment of the model."""

    def __init__(self, model: Model, fragment: nn.Module, settings: dict[str, Any]):
        super().__init__(fragment.parameters(), {"lr": settings["outer_rate"]})
        self._kernels = {x for path, x in model.params.items() if "kernel" in path}
        self._beta = settings["momentum"]
        self._decay = settings["outer_decay"]

    @torch.no_grad()
    def step(self) -> None:
        """Updates the parameters from their pseudo-gradients."""
        [group] = self.param_groups
        for param in group["params"]:
            state = self.state[param]
            state["momentum"] = self._beta * state.get("momentum", 0.0) + param.grad
            step = param.grad + self._beta * state["momentum"]
            if param in self._kernels:
                step = 0.2 * max(param.shape) ** 0.5 * _orthogonalized(step)
                step = group["lr"] * (step + self._decay * param)
            param.sub_(step)


def _orthogonalized(x: torch.Tensor) -> torch.Tensor:
    if x.shape[0] > x.shape[1]:
        return _orthogonalized(x.T).T
    x = x / (x.norm() + 1e-8)
    for _ in range(5):
        square = x @ x.T
        polynomial = square.addmm(square, square, beta=-4.775, alpha=2.0315)
        x = x.addmm(polynomial, x, beta=3.4445)
    return x


def optimizer_of(model: Model, settings: dict[str, Any]) -> torch.optim.Optimizer:
    """Constructs AdamW or Muon, for `update`."""
    if settings["muon"]:
        return Muon(model, settings["decay"])
    return torch.optim.AdamW(
        model.parameters(),
        betas=(0.9, B2),
        weight_decay=settings["decay"],
        fused=True,
    )


def update(optimizer: torch.optim.Optimizer, rate: float) -> None:
    """Clips the gradients, takes a step, and forgets them."""
    [group] = optimizer.param_groups
    group["lr"] = rate
    nn.utils.clip_grad_norm_(group["params"], LARGEST_NORM, foreach=True)
    optimizer.step()
    optimizer.zero_grad()
