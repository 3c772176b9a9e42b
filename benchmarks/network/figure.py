"""Draws the figure of the network benchmark from its CSV file.

`python -m benchmarks.network.figure network.csv network.png`
"""

import sys
from pathlib import Path

import matplotlib

matplotlib.use("Agg")

import matplotlib.pyplot as plt
import numpy as np

from experiments import report, styles

# The programs to draw, with labels, colors, and dashes: five lines remain readable.
LINES = {
    "PyTorch DDP": ("PyTorch DDP", styles.BLACK[0], "--"),
    "DDP, PowerSGD": ("DDP with PowerSGD", styles.COLORS[3][0], "--"),
    "Decent-DP": ("Decent-DP", styles.COLORS[5][0], "--"),
    "torchft DiLoCo": ("torchft's DiLoCo", styles.COLORS[4][0], "--"),
    "1-bit DiLoCo": ("decentral_jax", styles.COLORS[0][0], "-"),
}


def draw(rows: list[dict], path: str | Path) -> None:
    """Draws seconds to the target against bandwidth: a panel per task, labeled lines.

    Extrapolated times are hollow points.

    Args:
      rows: Rows of `network.csv`. If none of `LINES` has reached the target, there is
        no figure.
      path: File to write.
    """
    rows = [
        row
        for row in rows
        if row["name"] in LINES and float(row["steps"] or "inf") < np.inf
    ]
    if not rows:
        return
    names = list(dict.fromkeys(row["task"] for row in rows))
    rows.sort(key=lambda row: float(row["mbit"]))
    figure = plt.figure(figsize=(8.5, 4.2), layout="constrained")
    panels = figure.subplots(1, len(names), sharey=True, squeeze=False)[0]
    bandwidths = sorted({float(row["mbit"]) for row in rows})
    for ax, task in zip(panels, names, strict=True):
        lines = {
            name: [
                float(row["seconds"])
                for row in rows
                if (row["task"], row["name"]) == (task, name)
            ]
            for name in LINES
        }
        height = -np.inf
        for name, line in sorted(lines.items(), key=lambda item: item[1][-1:]):
            if not line:
                continue
            label, color, dash = LINES[name]
            ax.loglog(bandwidths, line, dash + "o", color=color, lw=2.5, mfc="white")
            for row in rows:
                is_measured = row.get("mark") != "~"
                if is_measured and (row["task"], row["name"]) == (task, name):
                    ax.plot(float(row["mbit"]), float(row["seconds"]), "o", color=color)
            # Labels of lines that end close together keep a distance.
            height = max(height + 0.17, np.log10(line[-1]))
            place = 1.25 * bandwidths[-1], 10**height
            ax.text(*place, label, color=color, va="center", fontsize=12)
        ax.set_title(f"{task} model", fontsize=12)
        ax.set_xticks(bandwidths, [f"{mbit:,g}" for mbit in bandwidths], fontsize=12)
        ax.minorticks_off()
        ax.set_xlabel("Mbit/s per host", fontsize=12)
        ax.grid(alpha=0.25, axis="y")
        ax.spines[["top", "right"]].set_visible(False)
    panels[0].yaxis.set_major_formatter("{x:,g}")
    panels[0].set_ylabel("seconds to the target", fontsize=12)
    figure.supxlabel("Hollow points are extrapolated from a few steps.", fontsize=11)
    figure.savefig(path, dpi=200)
    plt.close(figure)


if __name__ == "__main__":
    draw(report.read_csv(Path(sys.argv[1])), sys.argv[2])
