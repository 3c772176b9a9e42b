"""The shapes of the parameters of well-known models."""

Shapes = list[tuple[int, ...]]

LLAMA_WIDTH = 2048
LLAMA_KEYS = 512
LLAMA_LAYERS = 16


def llama() -> Shapes:
    """Returns those of Llama 3.2 with 1.2 billion parameters."""
    width = LLAMA_WIDTH
    attention = 2 * [(width, width), (width, LLAMA_KEYS)]
    dense = [(width, 4 * width), (width, 4 * width), (4 * width, width)]
    layer = [(width,), *attention, (width,), *dense]
    return [(128_256, width), *LLAMA_LAYERS * layer, (width,)]


def stacked_llama(
    layers: int, width: int, keys: int, hidden: int, is_tied: bool = True
) -> Shapes:
    """Returns those of a Llama 3 whose layers are stacked, as for `jax.lax.scan`."""
    attention = 2 * [(width, width), (width, keys)]
    dense = [(width, hidden), (width, hidden), (hidden, width)]
    layer = [(width,), *attention, (width,), *dense]
    head = [] if is_tied else [(width, 128_256)]
    return [(128_256, width), *((layers, *x) for x in layer), (width,), *head]


def gpt2(layers: int = 12, width: int = 768) -> Shapes:
    """Returns those of GPT-2 with 124 million parameters."""
    norm = 2 * [(width,)]
    attention = [(width, 3 * width), (3 * width,), (width, width), (width,)]
    dense = [(width, 4 * width), (4 * width,), (4 * width, width), (width,)]
    layer = [*norm, *attention, *norm, *dense]
    return [(50_257, width), (1024, width), *layers * layer, *norm]


def gpt_without_biases(layers: int = 12, width: int = 768) -> Shapes:
    """Returns the matrices of a GPT with 110 million parameters."""
    layer = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
    return [(32_768, width), *layers * layer]


def adapters(rank: int = 8) -> Shapes:
    """Returns those of adapters on that model's queries and values."""
    down = LLAMA_WIDTH, rank
    return LLAMA_LAYERS * [down, (rank, LLAMA_WIDTH), down, (rank, LLAMA_KEYS)]


def resnet() -> Shapes:
    """Returns those of ResNet-50, with the channels last."""

    def normalized(size: int, inputs: int, outputs: int) -> Shapes:
        return [(size, size, inputs, outputs), (outputs,), (outputs,)]

    inputs = 64
    shapes = normalized(7, 3, inputs)
    for width, blocks in (64, 3), (128, 4), (256, 6), (512, 3):
        shapes += normalized(1, inputs, 4 * width)  # the shortcut
        for _ in range(blocks):
            shapes += normalized(1, inputs, width)
            shapes += normalized(3, width, width)
            shapes += normalized(1, width, 4 * width)
            inputs = 4 * width
    return [*shapes, (inputs, 1000), (1000,)]


MODELS = {
    "llama": llama(),
    "resnet": resnet(),
    "resnet-channels-first": [shape[::-1] for shape in resnet()],
    "adapters": adapters(),
}
