"""Pictures of a ring: for terminals in colored half blocks or letters, and as SVG.

The input is sorted ``(point, owner)`` pairs on the circle of 64-bit numbers, with 0 at the top and clockwise. The owner
of a point owns the arc that ends there.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from rich.text import Text

__all__ = ["CIRCLE", "color_of", "letter_of", "svg", "terminal_lines"]

CIRCLE: Final = 1 << 64
PALETTE: Final = (
    "#4e79a7",
    "#f28e2b",
    "#59a14f",
    "#e15759",
    "#76b7b2",
    "#edc948",
    "#b07aa1",
    "#ff9da7",
    "#9c755f",
    "#bab0ac",
)
"""Ten colors that differ on light and dark backgrounds. They repeat for more nodes."""
LETTERS: Final = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
INNER_RADIUS: Final = 0.62
"""The radius of the hole, as a fraction of the outer radius."""
CENTERED: Final = 'dy="0.35em"'
"""Centers a text vertically at its y. Some programs do not support dominant-baseline."""
SVG_ARCS_MAX: Final = 4096
"""Rings with more arcs are sampled, because thinner arcs are invisible and the file would be huge."""


def color_of(index: int) -> str:
    return PALETTE[index % len(PALETTE)]


def letter_of(index: int) -> str:
    """Return the letter of a node for output without colors. All nodes after the first 52 share one."""
    return LETTERS[index] if index < len(LETTERS) else "*"


class Circle:
    """The owner of each angle."""

    def __init__(self, points: Sequence[tuple[int, str]], names: Sequence[str]) -> None:
        index = {name: number for number, name in enumerate(names)}
        self.points = [point for point, _ in points]
        self.owners = [index[name] for _, name in points]

    def owner(self, turn: float) -> int:
        """Return the number of the node that owns the hash at ``turn`` (0 ≤ turn < 1, clockwise from the top)."""
        at = bisect_left(self.points, int(turn * CIRCLE) % CIRCLE)
        return self.owners[at % len(self.owners)]

    def arcs(self) -> list[tuple[float, float, int]]:
        """Return ``(start, end, node)`` in turns, clockwise from the top. Adjacent arcs of one owner are joined."""
        if len(self.points) > SVG_ARCS_MAX:
            ends = [(step + 1) / SVG_ARCS_MAX for step in range(SVG_ARCS_MAX)]
            pieces = [(end, self.owner(end - 0.5 / SVG_ARCS_MAX)) for end in ends]
        else:
            pieces = [(point / CIRCLE, owner) for point, owner in zip(self.points, self.owners, strict=True)]
            pieces.append((1.0, self.owners[0]))
        arcs: list[tuple[float, float, int]] = []
        start = 0.0
        for end, owner in pieces:
            if arcs and arcs[-1][2] == owner:
                arcs[-1] = (arcs[-1][0], end, owner)
            else:
                arcs.append((start, end, owner))
            start = end
        return arcs


def shortened(text: str, width: int = 22) -> str:
    """Return the text, or its start and end if it does not fit beside the ring."""
    return text if len(text) <= width else f"{text[: width - 9]}…{text[-8:]}"


def turn_at(x: float, y: float) -> float:
    """Return the angle of a position in turns, clockwise from the top. y increases downwards."""
    return (math.atan2(x, -y) / math.tau) % 1.0


def terminal_lines(
    points: Sequence[tuple[int, str]],
    names: Sequence[str],
    *,
    rows: int = 16,
    color: bool = True,
    marks: Mapping[str, int] | None = None,
) -> list[Text]:
    """Return the ring in ``rows`` lines with twice as many columns.

    With color, each character holds two square dots. Without it, each character is the letter of a node. ``marks`` maps
    characters to hashes, and each is drawn inside the ring next to its hash.
    """
    from rich.style import Style
    from rich.text import Text

    circle = Circle(points, names)
    size = rows * 2

    def dot(column: float, line: float) -> int | None:
        """Return the node whose arc covers a dot. Lines are half characters."""
        x, y = (column + 0.5) / size * 2 - 1, (line + 0.5) / size * 2 - 1
        return circle.owner(turn_at(x, y)) if INNER_RADIUS <= math.hypot(x, y) <= 1 else None

    placed: dict[tuple[int, int], str] = {}
    for mark, point in (marks or {}).items():
        angle = point / CIRCLE * math.tau
        radius = INNER_RADIUS - 2.5 / size
        place = (
            min(rows - 1, int((1 - math.cos(angle) * radius) / 2 * rows)),
            int((1 + math.sin(angle) * radius) / 2 * size),
        )
        # A mark that would cover another one moves towards the center.
        while place in placed and place[1] != size // 2:
            place = (place[0], place[1] + (1 if place[1] < size // 2 else -1))
        placed[place] = mark

    lines = []
    for row in range(rows):
        line = Text()
        for column in range(size):
            if (row, column) in placed:
                line.append(placed[row, column], "bold")
                continue
            if not color:
                owner = dot(column, row * 2 + 0.5)
                line.append(" " if owner is None else letter_of(owner))
                continue
            upper, lower = dot(column, row * 2), dot(column, row * 2 + 1)
            if upper is None and lower is None:
                line.append(" ")
            elif lower is None:
                line.append("▀", Style(color=color_of(upper or 0)))
            elif upper is None:
                line.append("▄", Style(color=color_of(lower)))
            elif upper == lower:
                line.append("█", Style(color=color_of(upper)))
            else:
                line.append("▀", Style(color=color_of(upper), bgcolor=color_of(lower)))
        lines.append(line)
    return lines


def svg(
    points: Sequence[tuple[int, str]],
    names: Sequence[str],
    *,
    labels: Sequence[str],
    title: str,
    keys: Mapping[str, int] | None = None,
) -> str:
    """Return the ring as an SVG document: arcs in the colors of their nodes, a legend of ``labels``, and ``keys``."""
    from html import escape

    circle = Circle(points, names)
    middle_x, middle, outer = 400.0, 250.0, 190.0  # leaves room for the longest key beside the ring
    inner = outer * INNER_RADIUS
    height = max(500, 70 + 26 * len(labels))

    def place(turn: float, radius: float) -> str:
        angle = turn * math.tau
        return f"{middle_x + math.sin(angle) * radius:.2f},{middle - math.cos(angle) * radius:.2f}"

    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 1060 {height}" role="img" font-family="sans-serif" '
        f'font-size="14">',
        f"<title>{escape(title)}</title>",
        "<style>text{fill:#333}.faint{fill:#888}line{stroke:#888}.key{fill:#333;stroke:#fff}"
        "@media(prefers-color-scheme:dark){text{fill:#ddd}.key{fill:#fff;stroke:#333}}</style>",
    ]
    for start, end, owner in circle.arcs():
        if end - start > 0.999:
            parts.append(
                f'<circle cx="{middle_x}" cy="{middle}" r="{(outer + inner) / 2:.2f}" fill="none" '
                f'stroke="{color_of(owner)}" stroke-width="{outer - inner:.2f}"/>'
            )
            continue
        large_arc = int(end - start > 0.5)
        parts.append(
            f'<path fill="{color_of(owner)}" d="M{place(start, outer)} '
            f"A{outer},{outer} 0 {large_arc} 1 {place(end, outer)} "
            f'L{place(end, inner)} A{inner:.2f},{inner:.2f} 0 {large_arc} 0 {place(start, inner)} Z"/>'
        )
    for turn, text in ((0.0, "0"), (0.25, "2⁶²"), (0.5, "2⁶³"), (0.75, "3·2⁶²")):
        x, y = place(turn, inner - 26).split(",")
        parts.append(f'<text class="faint" x="{x}" y="{y}" text-anchor="middle" {CENTERED}>{text}</text>')
    for key, point in (keys or {}).items():
        turn = point / CIRCLE
        (x1, y1), (x2, y2) = place(turn, outer).split(","), place(turn, outer + 16).split(",")
        x, y = place(turn, outer + 24).split(",")
        anchor = "start" if turn < 0.5 else "end"
        parts += [
            f'<line x1="{x1}" y1="{y1}" x2="{x2}" y2="{y2}"/>',
            f'<circle class="key" cx="{x2}" cy="{y2}" r="4"/>',
            f'<text x="{x}" y="{y}" text-anchor="{anchor}" {CENTERED}>{escape(shortened(key))}</text>',
        ]
    for number, label in enumerate(labels):
        legend_y = 60 + 26 * number
        parts += [
            f'<rect x="800" y="{legend_y - 8}" width="16" height="16" rx="3" fill="{color_of(number)}"/>',
            f'<text x="826" y="{legend_y}" {CENTERED}>{escape(shortened(label, 30))}</text>',
        ]
    parts.append("</svg>")
    return "\n".join(parts) + "\n"
