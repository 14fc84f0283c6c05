"""Turns the results of run.py into a Markdown table and an SVG chart."""

import re
import statistics
import textwrap
from html import escape
from pathlib import Path

START, END = "<!-- `make bench-peers ARGS=--update` writes this part. -->", "<!-- End of the generated part. -->"
CHART = "img/peers.svg"


def figure(value, unit):
    return f"{value:,.0f}/s" if unit == "per_second" else f"{value:,.1f} ms"


def ratio(value):
    """Formats a ratio, so that a narrow loss is never rounded up to a tie."""
    if value < 1:
        return f"{min(value, 0.99):.2f}"
    return f"{value:.2f}" if value < 2 else f"{value:.1f}"


def server_cpu(row):
    """The CPU time of all servers per operation, as `ours / the peer's`."""
    sides = [row["samples"][side] for side in ("boomerang", "peer")]
    if "server_cpu_us" not in sides[0][0]:
        return ""
    return " / ".join(f"{statistics.median(sample['server_cpu_us'] for sample in samples):,.0f}" for samples in sides)


def markdown(results):
    lines = [
        "| Client | Workload | Boomerang | Peer | Peer's result | Ratio | Range | Server CPU (µs) | Floor |",
        "| --- | --- | ---: | --- | ---: | ---: | ---: | ---: | ---: |",
    ]
    for row in results["rows"]:
        ours, theirs, floor = (figure(row[side], row["unit"]) if side in row else "" for side in ("boomerang", "peer", "floor"))
        median = f"**{ratio(row['ratio'])}×**" if row["ratio"] < 1 else f"{ratio(row['ratio'])}×"
        spread = f"{ratio(min(row['ratios']))}–{ratio(max(row['ratios']))}"
        lines.append(f"| {row['client']} | {row['workload']} | {ours} | {row['peer_name']} | {theirs} | {median} | {spread} | {server_cpu(row)} | {floor} |")
    medians = ""
    for row in results["rows"]:
        if "p50" in row["samples"]["boomerang"][0]:
            ours, theirs = (figure(statistics.median(sample["p50"] for sample in row["samples"][side]), "ms") for side in ("boomerang", "peer"))
            medians = f"The p50 from due time to handler is {ours}, against {theirs} for {row['peer_name']}. "
    note = (
        "A ratio above 1 means that Boomerang is faster, and a **bold** one that it is slower. "
        f"Each figure is the median of {results['pairs']} alternating pairs, and the range shows their lowest and highest ratio. "
        "The floor is a server that only writes each request to a file, syncs it and responds. "
        f"{medians}"
        f"Measured with 1 KB payloads and queues of {results['jobs']:,} jobs, at commit {results['commit']}, on {results['date']} on {results['machine']}. "
        f"Versions: {', '.join(results['versions'].values())}."
    )
    return "\n".join(lines) + "\n\n" + textwrap.fill(note, 100, break_on_hyphens=False, break_long_words=False)


def svg(results):
    """Draws two bars per throughput row, scaled to the longer one.

    The chart has its own background, because a page's theme can differ from the system's.
    """
    rows = [row for row in results["rows"] if row["unit"] == "per_second"]
    width, left, bar_max, top, step = 840, 340, 240, 48, 48
    height = top + step * len(rows) + 4
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}" role="img">',
        "<title>Throughput of Boomerang and its peers</title>",
        "<style>",
        "text { font: 13px system-ui, sans-serif; fill: #1f2328 } .bold { font-weight: 600 } .end { text-anchor: end }",
        ".page { fill: #fff } .boomerang { fill: #0969da } .peer { fill: #8c959f }",
        "@media (prefers-color-scheme: dark) {",
        "text { fill: #e6edf3 } .page { fill: #0d1117 } .boomerang { fill: #4493f8 } .peer { fill: #6e7681 }",
        "}",
        "</style>",
        f'<rect class="page" width="{width}" height="{height}" rx="6"/>',
        '<text x="16" y="26"><tspan class="bold">Throughput</tspan> (longer is better; each pair of bars has its own scale)</text>',
        f'<text class="bold end" x="{width - 16}" y="26">Ratio</text>',
    ]
    for index, row in enumerate(rows):
        y = top + index * step
        parts.append(f'<text class="bold" x="16" y="{y + 12}">{escape(row["client"])}</text>')
        parts.append(f'<text x="16" y="{y + 30}">{escape(row["workload"])}</text>')
        for side, name, bar_y in (("boomerang", "Boomerang", y), ("peer", row["peer_name"], y + 18)):
            length = max(1, round(bar_max * row[side] / max(row["boomerang"], row["peer"])))
            parts.append(f'<rect class="{side}" x="{left}" y="{bar_y}" width="{length}" height="15" rx="2"/>')
            parts.append(f'<text x="{left + length + 6}" y="{bar_y + 12}">{figure(row[side], row["unit"])} {escape(name)}</text>')
        parts.append(f'<text class="bold end" x="{width - 16}" y="{y + 21}">{ratio(row["ratio"])}×</text>')
    return "\n".join([*parts, "</svg>\n"])


def update_docs(root: Path, results):
    (root / "docs" / CHART).write_text(svg(results))
    page = root / "docs/operations/performance.md"
    part = f"{START}\n\n![Bar chart of the throughput figures in the table below](../{CHART})\n\n{markdown(results)}\n\n{END}"
    text, replaced = re.subn(f"{re.escape(START)}.*?{re.escape(END)}", lambda _: part, page.read_text(), flags=re.DOTALL)
    if replaced != 1:
        raise SystemExit(f"error: {page} must contain the lines '{START}' and '{END}' once")
    page.write_text(text)
