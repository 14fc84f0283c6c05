"""Writes docs/generated, which the reference pages include. Run by scripts/docs.sh.

Usage: generate.py BIN, where BIN is the directory of the built programs
"""

import html
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path

BIN = Path(sys.argv[1]).resolve()
OUT = Path("docs/generated")
# Make the output of `--help` reproducible: it prints the values of BOOMERANG_* variables, and wraps
# its text at COLUMNS.
ENV = {name: value for name, value in os.environ.items() if not name.startswith("BOOMERANG_")}
ENV.update(COLUMNS="100", NO_COLOR="1")
# One flag in the output of `--help`, with its indented description.
FLAG = re.compile(r"^ {2,6}-.*\n(?:\n* {10}.*\n)*\n?", re.M)


def run(program, *args):
    return subprocess.check_output([BIN / program, *args], env=ENV, stdin=subprocess.DEVNULL, text=True)


def section(level, title, text, language="text"):
    return f"{'#' * level} {title}\n\n````{language}\n{text.strip(chr(10))}\n````\n\n"


def help_text(command):
    text = run(*command.split(), "--help")
    return re.sub(r" +$", "", text, flags=re.M).replace("=]\n", "]\n")


def command_pages(command, global_flags=(), skip=()):
    """Renders a command and its subcommands. A global flag appears only at the top level."""
    text = help_text(command)
    listing = re.search(r"^Commands:\n((?: .*\n)+)", text, re.M)
    names = re.findall(r"^  (\S+)", listing[1], re.M) if listing else []
    # The top-level command has no `global_flags`. Its own flags are the global ones.
    flags = global_flags or [flag.strip() for flag in FLAG.findall(text)]
    text = FLAG.sub(lambda flag: "" if flag[0].strip() in global_flags else flag[0], text)
    # Remove the headings that have no flags left.
    text = re.sub(r"^(Options|Connection):\n(?! )", "", text, flags=re.M)
    page = section(max(2, len(command.split())), f"`{command}`", text) if command not in skip else ""
    subcommands = [f"{command} {name}" for name in names if name != "help"]
    return page + "".join(command_pages(sub, flags, skip) for sub in subcommands)


def server_flags():
    """Renders `boomerang serve --help` with a heading for each group of flags."""
    groups = re.findall(r"^(\S.*):\n((?: {2,6}-.*\n)(?: .*\n|\n)*)", help_text("boomerang serve"), re.M)
    return "".join(section(3, title.replace("Options", "General"), flags) for title, flags in groups)


def scrape_metrics():
    """Returns /metrics of a temporary node.

    A metric with labels is exported only after its first use, so the node gets a certificate and
    a task whose callback fails.
    """
    with tempfile.TemporaryDirectory() as tmp, open(f"{tmp}/log", "w") as log:
        run("boomerang", "certs", "--out", tmp, "--node", "node,127.0.0.1")
        flags = ["--data-dir", f"{tmp}/data", "--tcp-addr", "127.0.0.1:0", "--http-addr", "127.0.0.1:0"]
        flags += ["--tls-cert", f"{tmp}/node.pem", "--tls-key", f"{tmp}/node.key", "--insecure-plaintext"]
        node = subprocess.Popen([BIN / "boomerang", "dev", *flags], env=ENV, stdout=subprocess.PIPE, stderr=log)
        try:
            ready_line = node.stdout.readline()
            if not ready_line:
                sys.exit(f"error: the node did not start:\n{Path(log.name).read_text()}")
            address = json.loads(ready_line)["http"]
            opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

            def request(path, body=None):
                headers = {"Accept": "text/plain", "Content-Type": "application/json"}
                return opener.open(urllib.request.Request(f"http://{address}{path}", body, headers), timeout=60).read()

            request("/v1/tasks", b'{"payload": "x", "delay": "0s", "callback": {"url": "tcp://127.0.0.1:1"}}')
            deadline = time.monotonic() + 60
            while b"attempts_ended" not in (text := request("/metrics")) and time.monotonic() < deadline:
                time.sleep(0.1)
            return text.decode()
        finally:
            node.kill()
            node.wait()


def metrics():
    text = scrape_metrics()
    types = dict(re.findall(r"^# TYPE (\S+) (\S+)", text, re.M))
    source = Path("src/base/metrics.rs").read_text()
    registered_names = set(re.findall(r'register\(&mut registry, "(\w+)"', source))
    declarations = re.search(r"^metrics! {$(.*?)^}", source, re.M | re.S)[1]
    registered_names |= set(re.findall(r"^    (?:pub )?(\w+):", declarations, re.M))
    suffixes = {"counter": "_total", "histogram": "_seconds"}
    exported_names = {name.removeprefix("boomerang_").removesuffix(suffixes.get(kind, "")) for name, kind in types.items()}
    if registered_names != exported_names:
        sys.exit(
            f"error: src/base/metrics.rs and the node's /metrics differ in {sorted(registered_names ^ exported_names)}; "
            "rebuild the server, or make scrape_metrics in docs/tools/generate.py use these metrics"
        )
    table = "| Metric | Type | Description |\n| --- | --- | --- |\n"
    for name, description in sorted(re.findall(r"^# HELP boomerang_(\S+) (.*)", text, re.M)):
        sample = re.search(rf"^boomerang_{name}{{(.*)}}", text, re.M)
        labels = ", ".join(f"`{label}`" for label in re.findall(r'(\w+)="', sample[1] if sample else ""))
        description = re.sub(r"--[a-z-]+", r"`\g<0>`", html.escape(description, quote=False))
        description += f" Labels: {labels}." if labels else ""
        table += f"| `{name}` | {types['boomerang_' + name]} | {description} |\n"
    return table


def budgets(kind):
    """Renders the rows of src/base/budget/resources.rs. `kind` is "Budget" or "Cache"."""

    def size(count):
        unit, shift = ("GiB", 30) if count >= 1 << 30 else ("MiB", 20)
        return f"{round(count / (1 << shift), 1):g} {unit}"

    memories = [512 << 20, 1 << 30, 4 << 30]
    columns = [kind, "Description", "Share of memory", *(f"With {size(memory)}" for memory in memories), "Maximum"]
    lines = [columns, ["---"] * len(columns)]
    for row in json.loads(run("boomerang", "budgets", *map(str, memories)))[kind]:
        description = re.sub(r"(?<!`)--[a-z][a-z-]+", r"`\g<0>`", row["description"])
        amounts = [size(amount) if row["is_bytes"] else f"{amount:,}" for amount in [*row["capacities"], row["max"]]]
        lines.append([f"`{row['name']}`", description, f"{row['percent']}%" if row["percent"] else "", *amounts])
    return "".join(f"| {' | '.join(line)} |\n" for line in lines)


def errors():
    index, pages = "| Code | Meaning |\n| --- | --- |\n", ""
    for path in sorted(Path("docs/errors").glob("*.md")):
        title, body = path.read_text().split("\n", 1)
        index += f"| [`{path.stem}`](#{path.stem}) | {title.split(': ', 1)[1]} |\n"
        pages += f"\n## `{path.stem}`\n{body}"
    return index + pages


def messages():
    page = ""
    for name in ["api.proto", "callback.proto", "client.proto"]:
        page += f"## {name}\n\n"
        # Even parts are the text between definitions, such as the comment at the top of the file.
        parts = re.split(r"^((?://.*\n)*(?:message|enum|service) (?:.*}\n|(?s:.*?)^}\n))", Path("proto", name).read_text(), flags=re.M)
        for i, part in enumerate(parts):
            if i % 2:
                page += section(3, re.search(r"^\w+ (\w+)", part, re.M)[1], part, "protobuf")
            elif part.strip():
                page += f"```protobuf\n{part.strip()}\n```\n\n"
    return page


shutil.rmtree(OUT, ignore_errors=True)
OUT.mkdir()
pages = {
    "server-flags": server_flags(),
    "server-commands": command_pages("boomerang", skip=["boomerang", "boomerang dev", "boomerang serve", "boomerang health"]),
    "worker": command_pages("boomerang-worker"),
    "boomtool": command_pages("boomtool"),
    "metrics": metrics(),
    "budgets": budgets("Budget"),
    "caches": budgets("Cache"),
    "errors": errors(),
    "messages": messages(),
}
for name, text in pages.items():
    if not text:
        sys.exit(f"error: {OUT}/{name}.md would be empty")
    (OUT / f"{name}.md").write_text(text)
