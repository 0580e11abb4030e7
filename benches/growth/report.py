"""Turns the results of benches/growth.py into a table and a chart."""

from statistics import mean
from typing import TypedDict

SAMPLE_S = 5
# The rate of a stage is the mean of its last 30 seconds.
LAST_SAMPLES = 6
LEFT = 60
WIDTH = 640
HEIGHT = 130
PANEL_HEIGHT = 190


class Stage(TypedDict):
    nodes: int
    rates: list[int]
    failed: int


class Result(TypedDict):
    setup: str
    meridian: list[Stage]
    etcd: list[Stage]


def rate(stage: Stage) -> float:
    return mean(stage["rates"][-LAST_SAMPLES:])


def seconds_to_reach(stage: Stage) -> int:
    """The time until a sample first has nine tenths of the final rate."""
    return SAMPLE_S * next(at for at, one in enumerate(stage["rates"], 1) if one >= 0.9 * rate(stage))


def table(results: dict[str, Result]) -> str:
    rows: dict[str, dict[str, str]] = {}
    for load, result in results.items():
        first, *grown = result["meridian"]
        cells = {f"Meridian, {first['nodes']} nodes": f"{rate(first):,.0f}"}
        for stage in grown:
            gain = f"{rate(stage) / rate(first):.1f} times, {seconds_to_reach(stage)} s"
            cells[f"Meridian, {stage['nodes']} nodes"] = f"{rate(stage):,.0f} ({gain})"
        cells["Meridian, failed calls at each size"] = "; ".join(str(stage["failed"]) for stage in result["meridian"])
        cells |= {f"etcd, {stage['nodes']} members": f"{rate(stage):,.0f}" for stage in result["etcd"]}
        for label, cell in cells.items():
            rows.setdefault(label, {})[load] = cell
    lines = [f"| calls per second | {' | '.join(results)} |", "|---|" + "--:|" * len(results)]
    lines += [f"| {label} | {' | '.join(row.get(load, '') for load in results)} |" for label, row in rows.items()]
    return "\n".join([*lines, "", *sorted({result["setup"] for result in results.values()})])


def panel(load: str, result: Result) -> list[str]:
    rates = [one for stage in result["meridian"] for one in stage["rates"]]
    most = max(1, *rates, *map(rate, result["etcd"]))
    step = WIDTH / len(rates)
    lines = [f'<text y="-20" font-weight="bold">{load} per second</text>']
    for y, value in ((0, most), (HEIGHT, 0)):
        lines.append(f'<path d="M0 {y}h{WIDTH}" stroke="#ddd"/>')
        lines.append(f'<text x="-6" y="{y + 4}" text-anchor="end">{value:,.0f}</text>')
    samples = 0
    for stage in result["meridian"]:
        x = round(samples * step)
        lines.append(f'<path d="M{x} 0v{HEIGHT}" stroke="#ddd"/><text x="{x}" y="-4">{stage["nodes"]} nodes</text>')
        lines.append(f'<text x="{x}" y="{HEIGHT + 15}">{samples * SAMPLE_S} s</text>')
        samples += len(stage["rates"])
    legend = [("Meridian", 'stroke="#0072b2" stroke-width="2"')]
    for stage, dashes in zip(result["etcd"], ("none", "4"), strict=False):
        style = f'stroke="#e69f00" stroke-dasharray="{dashes}"'
        legend.append((f"etcd, {stage['nodes']} members", style))
        lines.append(f'<path d="M0 {HEIGHT * (1 - rate(stage) / most):.0f}h{WIDTH}" {style}/>')
    points = " ".join(f"{at * step:.0f},{HEIGHT * (1 - one / most):.0f}" for at, one in enumerate(rates, 1))
    lines.append(f'<polyline points="{points}" fill="none" {legend[0][1]}/>')
    for row, (name, style) in enumerate(legend, 1):
        lines.append(f'<path d="M8 {16 * row}h20" {style}/><text x="34" y="{16 * row + 4}">{name}</text>')
    return lines


def chart(results: dict[str, Result]) -> str:
    size = f'width="{LEFT + WIDTH + 20}" height="{PANEL_HEIGHT * len(results) + 10}"'
    lines = [f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">']
    lines.append('<rect width="100%" height="100%" fill="white"/>')
    for row, (load, result) in enumerate(results.items()):
        lines += [f'<g transform="translate({LEFT} {40 + PANEL_HEIGHT * row})">', *panel(load, result), "</g>"]
    return "\n".join([*lines, "</svg>\n"])
