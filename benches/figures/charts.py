"""Draws bar charts as SVG. The panels of a chart stand side by side, and each has its own scale."""

from collections.abc import Callable
from dataclasses import dataclass
from xml.sax.saxutils import escape

LABELS_WIDTH = 250
PANEL_WIDTH = 300
BAR_WIDTH_MAX = 220
ROW_HEIGHT = 24
TOP = 40
# By the first word of a label. These colours also differ for people who confuse red and green.
COLOURS = {"Meridian": "#0072b2", "etcd": "#e69f00", "Valkey": "#999999"}


@dataclass
class Panel:
    title: str
    # One for each label of the chart.
    values: list[float]
    text_of: Callable[[float], str]


def bars(labels: list[str], panels: list[Panel]) -> str:
    width = LABELS_WIDTH + PANEL_WIDTH * len(panels)
    height = TOP + ROW_HEIGHT * len(labels) + 8
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
        ' font-family="sans-serif" font-size="13">',
        '<rect width="100%" height="100%" fill="white"/>',
    ]
    tops = [TOP + ROW_HEIGHT * row for row in range(len(labels))]
    for label, top in zip(labels, tops, strict=True):
        lines.append(f'<text x="{LABELS_WIDTH - 10}" y="{top + 14}" text-anchor="end">{escape(label)}</text>')
    for column, panel in enumerate(panels):
        left = LABELS_WIDTH + PANEL_WIDTH * column
        lines.append(f'<text x="{left}" y="24" font-weight="bold">{escape(panel.title)}</text>')
        for label, top, value in zip(labels, tops, panel.values, strict=True):
            length = max(1, round(BAR_WIDTH_MAX * value / max(panel.values)))
            colour = COLOURS[label.split()[0].rstrip(",")]
            lines.append(f'<rect x="{left}" y="{top}" width="{length}" height="18" fill="{colour}"/>')
            lines.append(f'<text x="{left + length + 6}" y="{top + 14}">{panel.text_of(value)}</text>')
    return "\n".join([*lines, "</svg>\n"])
