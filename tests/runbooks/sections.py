"""Writes the `sh` blocks of each section of the runbooks to a file that is named after the section.

Usage: sections.py DIRECTORY

A `text` block is sample output, and is not compared.
"""

import itertools
import sys
from pathlib import Path

PAGE = Path(__file__).resolve().parents[2] / "docs/operations/runbooks.md"
# The only section that may have a `bash` block: the example deployment, which the test replaces.
SETUP_SECTION = "Before you start"
# The only section without commands: it says how to diagnose each alert.
ALERTS_SECTION = "Respond to an alert"

sections = {}
lines = iter(PAGE.read_text().splitlines(keepends=True))
for line in lines:
    if line.startswith("## "):
        heading = line[3:].strip()
        sections[heading] = []
    elif "```" in line:
        indent, language = line.rstrip().split("```")
        block = list(itertools.takewhile(lambda line: line.strip() != "```", lines))
        if language == "sh":
            sections[heading] += [line.removeprefix(indent) for line in block]
        elif language != "text" and (language, heading) != ("bash", SETUP_SECTION):
            sys.exit(f"a '{language}' block in '{heading}' would go untested")

directory = Path(sys.argv[1])
directory.mkdir()
for heading, commands in sections.items():
    if commands:
        (directory / heading).write_text("".join(commands))
    elif heading != ALERTS_SECTION:
        sys.exit(f"'{heading}' should have commands")
