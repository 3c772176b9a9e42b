"""Draws the explanatory pictures of the pages; `generate.py` saves them.

They have a white background of their own, so that dark themes show them, too.
"""

import re
from pathlib import Path

import matplotlib
import matplotlib.pyplot as plt
import numpy as np

import decentral_jax as dj

BLUE = "#1f4e79"
LIGHT_BLUE = "#a9c8e8"
ORANGE = "#d9822b"
GRAY = "#7f8c9a"
# For each scene of the results: its title, and its paper's call.
SCENES = {
    "narrow-ring": ("a ring of narrow links", "DeTAG"),
    "distant-ring": ("a ring of distant links", "DeTAG"),
    "narrow-switch": ("narrow links to a switch", "DEF-A"),
    "racks": ("racks, with slow hosts", "MLL-SGD, even"),
    "slow-host": ("one slow host of four", "APAM"),
    "many-epochs": ("many epochs", "D-GraB"),
}


def draw_all(folder: Path) -> None:
    """Draws the pictures into a folder."""
    drawings = (
        draw_step_time,
        draw_outer_step,
        draw_error_feedback,
        draw_gossip,
        draw_topologies,
        draw_folding,
        draw_scenes,
    )
    with matplotlib.rc_context({"font.size": 9, "svg.hashsalt": "decentral_jax"}):
        for draw in drawings:
            name = draw.__name__.removeprefix("draw_")
            figure = draw()
            figure.savefig(folder / f"{name}.svg", metadata={"Date": None})
            plt.close(figure)


def draw_step_time() -> plt.Figure:
    """Draws which share of a step eight workers compute, on three networks."""
    compute_seconds = 1.0
    all_reduce_bits = 2 * 7 / 8 * 32 * 124e6
    networks = {
        "data center\n100 Gbit/s": 100e9,
        "office\n1 Gbit/s": 1e9,
        "home\n50 Mbit/s": 50e6,
    }
    ratios = {"all-reduce": 1, "30 times fewer bytes": 30, "200 times fewer bytes": 200}
    figure, axes = plt.subplots(3, 1, figsize=(6.4, 3.6), layout="constrained")
    for ax, (network, bits_per_second) in zip(axes, networks.items(), strict=True):
        exchange_seconds = (
            all_reduce_bits / bits_per_second / np.array([*ratios.values()])
        )
        step_seconds = compute_seconds + exchange_seconds
        computing = compute_seconds / step_seconds
        ax.barh([*ratios], computing, color=BLUE, label="computing")
        waiting = ax.barh(
            [*ratios],
            1 - computing,
            left=computing,
            color=ORANGE,
            label="waiting for the network",
        )
        labels = [f"{seconds:.1f} s per step" for seconds in step_seconds]
        ax.bar_label(waiting, labels, padding=5)
        ax.set_ylabel(network, rotation=0, ha="right", va="center", weight="bold")
        ax.set(xlim=(0, 1.4), xticks=[], frame_on=False)
        ax.tick_params(left=False)
        ax.invert_yaxis()
    legend = axes[0].get_legend_handles_labels()
    figure.legend(*legend, loc="outside upper center", ncols=2, frameon=False)
    return figure


def scene_speedups() -> dict[str, dict[str, float]]:
    """Returns those of the page of results, without runs that missed the loss."""
    page = Path(__file__).with_name("results.md").read_text("utf-8")
    table = page.partition("<!-- tested: scenes -->\n")[2].partition("\n\n")[0]
    head, _, *rows = (re.split(r" *\| *", x)[1:-1] for x in table.splitlines())
    speedups = {}
    for scene in SCENES:
        cells = {row[0]: row[head.index(scene)].partition(" ")[0] for row in rows}
        seconds = {call: int(x) for call, x in cells.items() if x.isdigit()}
        to_beat = min(seconds.pop("pmean"), seconds.pop("ring, bfloat16"))
        speedups[scene] = {call: to_beat / x for call, x in seconds.items()}
    return speedups


def draw_scenes() -> plt.Figure:
    """Draws the speedup of each paper in its scene, beside that of its best rival."""
    figure, axes = plt.subplots(len(SCENES), figsize=(6.4, 3.8), layout="constrained")
    for ax, (scene, speedups) in zip(axes, scene_speedups().items(), strict=True):
        title, call = SCENES[scene]
        paper = call.partition(",")[0]
        rival = max((x for x in speedups if not x.startswith(paper)), key=speedups.get)
        lengths = speedups[call], speedups[rival]
        bars = ax.barh([paper, rival], lengths, color=[BLUE, LIGHT_BLUE])
        ax.bar_label(bars, fmt="%.1f", padding=4)
        ax.axvline(1, color=ORANGE, linewidth=1, zorder=0)
        ax.set_ylabel(title, rotation=0, ha="right", va="center", weight="bold")
        ax.set(xlim=(0, 3), xticks=[], frame_on=False)
        ax.tick_params(left=False)
        ax.invert_yaxis()
    axes[-1].set_xticks([1], ["no speedup"])
    figure.align_ylabels()
    return figure


def arrow(ax: plt.Axes, start: np.ndarray, end: np.ndarray, color: str) -> None:
    """Draws an arrow between two points."""
    style = {"arrowstyle": "-|>", "color": color, "linewidth": 1.8, "shrinkB": 4}
    ax.annotate("", end, start, arrowprops=style)


def draw_outer_step() -> plt.Figure:
    """Draws one period of three workers, with plain averaging and with momentum."""
    figure, axes = plt.subplots(1, 2, figsize=(6.4, 2.4), layout="constrained")
    # Shape [worker, step, coordinate]. Each worker has its own direction, and noise.
    directions = np.array([[0.9, 0.55], [1.3, 0.2], [0.95, -0.55]])
    noise = 0.16 * np.random.default_rng(3).standard_normal((3, 4, 2))
    steps = directions[:, None] + noise
    start = np.zeros(2)
    paths = np.pad(steps.cumsum(1), [(0, 0), (1, 0), (0, 0)])
    mean = paths[:, -1].mean(0)
    for ax in axes:
        for path in paths:
            ax.plot(*path.T, "o-", color=GRAY, markersize=3, linewidth=1)
            ax.plot(*np.transpose([path[-1], mean]), ":", color=GRAY, linewidth=1)
        ax.text(2.4, 2.0, "local steps of three workers", ha="center")
        ax.plot(*start, "o", color=BLUE)
        ax.text(-0.3, 0, "z", ha="right", va="center", color=BLUE, weight="bold")
        ax.plot(*mean, "o", color=BLUE)
        arrow(ax, start, mean, BLUE)
        ax.set(xlim=(-0.8, 8.8), ylim=(-2.5, 2.6))
        ax.set_axis_off()
    plain, outer = axes
    plain.set_title("plain averaging")
    plain.text(
        mean[0] + 0.3, mean[1] - 0.7, "next z:\nthe mean", color=BLUE, va="center"
    )
    outer.set_title("outer step with momentum")
    next_model = mean + np.array([3.0, -0.3])
    arrow(outer, mean, next_model, ORANGE)
    outer.plot(*next_model, "o", color=ORANGE)
    label = "next z: the mean,\nplus momentum from\nearlier periods"
    outer.text(mean[0] + 0.4, mean[1] - 0.7, label, color="#9a5411", va="top")
    return figure


def draw_error_feedback() -> plt.Figure:
    """Draws three steps of a compressor that sends the largest of four entries."""
    update = np.array([1.0, 0.85, 0.75, 0.3])
    entries = np.array(["a", "b", "c", "d"])
    residual = np.zeros(4)
    figure, axes = plt.subplots(1, 3, figsize=(6.4, 2.5), layout="constrained")
    for step, ax in enumerate(axes, start=1):
        total = residual + update
        sent = total.argmax()
        ax.bar(entries, residual, color=ORANGE, label="residual from earlier steps")
        ax.bar(entries, update, bottom=residual, color=LIGHT_BLUE, label="new update")
        ax.bar(sent, total[sent], fill=False, edgecolor=BLUE, linewidth=2)
        ax.text(
            sent, total[sent] + 0.06, "sent", ha="center", color=BLUE, weight="bold"
        )
        ax.set(title=f"step {step}", xlabel="entry", ylim=(0, 2.6), yticks=[])
        ax.spines[["left", "right", "top"]].set_visible(False)
        residual = np.where(np.arange(4) == sent, 0, total)
    legend = axes[0].get_legend_handles_labels()
    figure.legend(*legend, loc="outside upper center", ncols=2, frameon=False)
    return figure


def draw_gossip() -> plt.Figure:
    """Draws how gossip on a ring spreads one worker's number to all workers."""
    ring = dj.topology.ring(8)
    first_values = 80.0 * (np.arange(8) == 0)
    angles = 2 * np.pi * np.arange(9) / 8
    x = np.sin(angles)
    y = np.cos(angles)
    titles = {
        0: "start",
        1: "after 1 round",
        3: "after 3 rounds",
        20: "after 20 rounds",
    }
    figure, axes = plt.subplots(1, 4, figsize=(6.4, 1.9), layout="constrained")
    for ax, (rounds, title) in zip(axes, titles.items(), strict=True):
        values = np.linalg.matrix_power(ring.matrix, rounds) @ first_values
        colors = matplotlib.colormaps["Blues"](np.sqrt(values / 80))
        ax.plot(x, y, color=GRAY, linewidth=1)
        ax.scatter(x[:8], y[:8], s=330, c=colors, edgecolor=BLUE, zorder=3)
        for worker, value in enumerate(values):
            color = "white" if value > 25 else "black"
            label = f"{value:.0f}"
            ax.text(x[worker], y[worker], label, ha="center", va="center", color=color)
        ax.set(title=title, xlim=(-1.35, 1.35), ylim=(-1.3, 1.3), aspect="equal")
        ax.set_axis_off()
    return figure


def draw_topologies() -> plt.Figure:
    """Draws three graphs, and the rounds of a schedule."""
    figure = plt.figure(figsize=(8, 5.8), layout="constrained")
    upper, lower = figure.subplots(2, 3)
    # Rows and columns of the torus are arcs, whose chords close the rings. In the
    # hypercube, each bit of a worker's number moves it in another direction.
    i = np.arange(16)
    bend = np.array([0.0, 0.35, 0.35, 0.0])
    torus = np.stack([i % 4 + bend[i // 4], bend[i % 4] - i // 4], 1)
    angles = np.pi * (np.arange(4) / 4 + 1 / 8)
    bits = i[:, None] >> np.arange(4) & 1
    hypercube = bits @ np.stack([np.cos(angles), np.sin(angles)], 1)
    dj.topology.ring(16).plot(upper[0])
    dj.topology.torus(4, 4).plot(upper[1], positions=dict(enumerate(torus)))
    dj.topology.hypercube(4).plot(upper[2], positions=dict(enumerate(hypercube)))
    dj.topology.one_peer_exponential(8).plot(lower)
    return figure


def draw_folding() -> plt.Figure:
    """Draws eight workers of a ring on eight, on two, and on one device."""
    figure, axes = plt.subplots(3, 1, figsize=(6.4, 3.3), layout="constrained")
    labels = "8 devices\nshard_map", "2 devices\nshard_map, vmap", "1 device\nvmap"
    for ax, devices, label in zip(axes, (8, 2, 1), labels, strict=True):
        device = np.arange(8) * devices // 8
        x = np.arange(8) + device / 2
        x *= 10.5 / x[-1]
        for d in range(devices):
            left = x[device == d][0]
            right = x[device == d][-1]
            size = right - left + 0.84, 0.84
            style = {"facecolor": "#f4f6f8", "edgecolor": "#7f8c9a"}
            ax.add_patch(plt.Rectangle((left - 0.42, -0.42), *size, **style))
        for i, j in zip(range(8), [*range(1, 8), 0], strict=True):
            alone = device[i] == device[j]
            arrow = {
                "arrowstyle": "-",
                "color": "#7f8c9a" if alone else "#d9822b",
                "linewidth": 1 if alone else 1.8,
                "connectionstyle": f"arc3,rad={0 if j else 0.14}",
            }
            ax.annotate("", (x[i], 0), (x[j], 0), arrowprops=arrow)
            ax.text(x[i], 0, i, ha="center", va="center", fontsize=8, zorder=4)
        ax.scatter(x, 0 * x, s=190, color="#dce9f7", edgecolor="#1f4e79", zorder=3)
        ax.text(-0.7, 0, label, ha="right", va="center")
        ax.set(xlim=(-3.4, 11.1), ylim=(-1, 0.6))
        ax.set_axis_off()
    return figure
