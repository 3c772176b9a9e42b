"""Convolution by slices and matrix products, which is fast for many workers on one CPU.

Under `jax.vmap` over workers, every worker has its own kernels, and XLA on CPU converts
`lax.conv` to a slow grouped convolution. In loops, `lax.conv` is slow as well.
"""

import math

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
from numpy.lib.stride_tricks import sliding_window_view


class Conv(nn.Module):
    """Convolution of images, computed by shifted slices and one matrix product.

    A replacement for `flax.linen.Conv` with the same result up to rounding, the same
    parameters (`kernel` of shape `[kh, kw, in, features]`, `bias` of shape
    `[features]`), and the same initialization.

    Attributes:
      features: Number of output channels.
      kernel_size: Height and width of the kernel.
      strides: Vertical and horizontal stride.
      padding: "SAME" (zero padding, output size ceil(size / stride)) or "VALID".
      use_bias: Whether to add a bias.
      kernel_init: Initializer of the kernel.
    """

    features: int
    kernel_size: tuple[int, int] = (3, 3)
    strides: tuple[int, int] = (1, 1)
    padding: str = "SAME"
    use_bias: bool = True
    kernel_init: nn.initializers.Initializer = nn.initializers.lecun_normal()

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[..., height, width, in]` to `[..., height', width', features]`."""
        kernel = self.param(
            "kernel",
            self.kernel_init,
            (*self.kernel_size, x.shape[-1], self.features),
            jnp.float32,
        )
        check_floating(x)
        kernel = kernel.astype(x.dtype)
        x, sizes = _padded(x, self.kernel_size, self.strides, self.padding)
        block = _block(sizes[1], self.kernel_size[1], self.features, self.strides)
        if block == 1:
            patches = _patches(x, self.kernel_size, self.strides, sizes)
            y = patches @ kernel.reshape(-1, self.features)
        else:
            patches = _wide_patches(x, self.kernel_size, sizes, block)
            y = patches @ _banded(kernel, block)
            y = y.reshape(*y.shape[:-2], sizes[1], self.features)
        if self.use_bias:
            zeros = nn.initializers.zeros
            bias = self.param("bias", zeros, (self.features,), jnp.float32)
            y = y + bias.astype(x.dtype)
        return y


class PooledConv(nn.Module):
    """`Conv` without padding, and the maximum of each 2 x 2 block of its outputs.

    The batch is the last axis, so that patches are copied as long rows. With few
    channels, that takes less than half of the time. The first of equal maxima receives
    the gradient, as in Flax and PyTorch.
    """

    features: int
    size: int  # height and width of the kernel
    kernel_init: nn.initializers.Initializer = nn.initializers.lecun_normal()

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Maps `[in, height, width, batch]` to `[features, height', width', batch]`."""
        check_floating(x)
        shape = self.size, self.size, len(x), self.features
        kernel = self.param("kernel", self.kernel_init, shape, jnp.float32)
        bias = self.param("bias", nn.initializers.zeros, shape[-1:], jnp.float32)
        return pooled_convolution(x, kernel, bias)


def pooled_convolution(x: jax.Array, kernel: jax.Array, bias: jax.Array) -> jax.Array:
    """Computes `PooledConv` with a kernel `[size, size, in, features]`."""
    *image, batch = x.shape
    size, *_, features = kernel.shape
    # One patch, a pixel larger than the kernel, serves the four outputs of a block.
    pixels = np.arange(math.prod(image)).reshape(image)
    windows = sliding_window_view(pixels, (len(x), size + 1, size + 1))
    places = windows[0, ::2, ::2].transpose(3, 4, 2, 0, 1)
    rows = jax.lax.optimization_barrier(x.reshape(-1, batch))
    patches = rows.at[places.ravel()].get(mode="promise_in_bounds")
    shifted = [
        jnp.pad(kernel.astype(x.dtype), ((i, 1 - i), (j, 1 - j), (0, 0), (0, 0)))
        for i, j in np.ndindex(2, 2)
    ]
    matrix = jnp.stack(shifted, 3).reshape(-1, 4 * features)
    a, b, c, d = jnp.split(matrix.T @ patches.reshape(len(matrix), -1), 4)
    y = _larger(_larger(a, b), _larger(c, d)) + bias.astype(x.dtype)[:, None]
    return y.reshape(features, *places.shape[-2:], batch)


def _larger(a: jax.Array, b: jax.Array) -> jax.Array:
    return jnp.where(a >= b, a, b)


def check_floating(x: jax.Array) -> None:
    """Raises ValueError if images hold integers."""
    if not jnp.issubdtype(x.dtype, jnp.floating):
        raise ValueError(
            f"x has dtype {x.dtype}: pass floating-point images, scaled to [0, 1]."
        )


def _padded(
    x: jax.Array, kernel_size: tuple[int, int], strides: tuple[int, int], padding: str
) -> tuple[jax.Array, tuple[int, int]]:
    """Pads images with zeros; also returns the height and width of the output."""
    if x.ndim < 3:
        raise ValueError(
            f"x has shape {x.shape}: pass images [..., height, width, in]."
        )
    if padding not in ("SAME", "VALID"):
        raise ValueError(f"padding={padding!r}: pass 'SAME' or 'VALID'.")
    pads, sizes = [(0, 0)] * (x.ndim - 3), []
    for size, kernel, stride in zip(x.shape[-3:-1], kernel_size, strides, strict=True):
        if padding == "SAME":
            out = -(-size // stride)
            total = max((out - 1) * stride + kernel - size, 0)
        else:
            out = (size - kernel) // stride + 1
            total = 0
        if out < 1:
            raise ValueError(
                f"kernel_size={kernel_size} does not fit into an image of shape "
                f"{x.shape[-3:-1]}: pass larger images or padding='SAME'."
            )
        pads.append((total // 2, total - total // 2))
        sizes.append(out)
    return jnp.pad(x, [*pads, (0, 0)]), (sizes[0], sizes[1])


def _patches(
    x: jax.Array,
    kernel_size: tuple[int, int],
    strides: tuple[int, int],
    sizes: tuple[int, int],
) -> jax.Array:
    """Gathers the patch at each output position, `[..., h', w', kh * kw * in]`."""

    def strided(
        x: jax.Array, start: int, out: int, stride: int, axis: int
    ) -> jax.Array:
        stop = start + (out - 1) * stride + 1
        return jax.lax.slice_in_dim(x, start, stop, stride, axis)

    # One strided slice of the image for each entry of the kernel.
    shifted = []
    for i in range(kernel_size[0]):
        rows = strided(x, i, sizes[0], strides[0], axis=-3)
        for j in range(kernel_size[1]):
            shifted.append(strided(rows, j, sizes[1], strides[1], axis=-2))
    return jnp.concatenate(shifted, axis=-1)


def _block(width: int, kernel: int, features: int, strides: tuple[int, int]) -> int:
    """Returns the number b of neighboring outputs to compute from one wide patch.

    Patches of neighbors overlap. One patch of `kernel + b - 1` columns for b outputs
    needs fewer copies than b patches, but more products, some of them with zeros. If a
    copy takes the time of 40 products, their sum is least at the root below.
    """
    best = math.sqrt(40 * (kernel - 1) / features) if strides == (1, 1) else 1
    return max(b for b in range(1, max(int(best), 1) + 1) if width % b == 0)


def _wide_patches(
    x: jax.Array, kernel_size: tuple[int, int], sizes: tuple[int, int], block: int
) -> jax.Array:
    """Gathers a patch for each `block` outputs, `[..., h', w' / block, K]`."""
    columns = kernel_size[1] + block - 1

    def patch(j: int) -> jax.Array:
        rows = [
            x[..., i : i + sizes[0], j : j + columns, :] for i in range(kernel_size[0])
        ]
        flat = [row.reshape(*row.shape[:-2], 1, -1) for row in rows]
        return jnp.concatenate(flat, axis=-1)

    return jnp.concatenate([patch(j) for j in range(0, sizes[1], block)], axis=-2)


def _banded(kernel: jax.Array, block: int) -> jax.Array:
    """Returns the matrix from a wide patch to its outputs, `[K, block * features]`."""
    height, width, channels, features = kernel.shape
    columns = width + block - 1
    # Output b takes column c of the patch times column c - b of the kernel.
    shifts = np.arange(columns)[:, None, None] - np.arange(block)[:, None]
    chosen = jnp.asarray(shifts == np.arange(width), kernel.dtype)
    matrix = jnp.einsum("cbj,ijkf->ickbf", chosen, kernel)
    return matrix.reshape(height * columns * channels, block * features)
