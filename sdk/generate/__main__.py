"""Generates the SDKs' types from docs/openapi.json. Run it as `sdk/run generate`."""

import argparse
import sys

import go
import python
import typescript
from api import SDK_DIR

LANGUAGES = {"python": python.generate, "typescript": typescript.generate, "go": go.generate}

parser = argparse.ArgumentParser(prog="sdk/generate", description=__doc__)
parser.add_argument("language", nargs="?", choices=LANGUAGES, help="default: all")
parser.add_argument(
    "--check", action="store_true", help="write nothing, and fail if a file is out of date"
)
arguments = parser.parse_args()

for language in [arguments.language] if arguments.language else LANGUAGES:
    for path, code in LANGUAGES[language]().items():
        if not arguments.check:
            path.write_text(code, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != code:
            sys.exit(
                f"error: {path.relative_to(SDK_DIR.parent)} is out of date; run 'sdk/run generate'"
            )
