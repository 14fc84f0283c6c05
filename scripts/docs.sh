#!/bin/sh
# Builds the documentation site in target/book, with llms.txt and a Markdown copy of each page, and
# checks the links in all Markdown files.
#
# BIN overrides the directory of the programs whose help and metrics the site includes (default: the
# output of `make build`). With the argument 'install', the script only installs the tools.
cd "$(dirname "$0")/.." && . tests/lib.sh

need python3 "install Python 3.15 or newer"
has mdbook || install_tool mdbook from_conda_or_cargo mdbook 0.5.2
[ "${1:-}" != install ] || exit 0

python3 docs/tools/generate.py "$BIN"
# mdBook only warns about problems such as an unclosed HTML tag, so treat any output as an error.
status=0
problems=$(MDBOOK_LOG=warn mdbook build docs --dest-dir "$TARGET/book" 2>&1) || status=$?
if [ $status != 0 ] || [ -n "$problems" ]; then
    echo "${problems:-error: mdbook failed}" >&2
    status=1
fi
# A separate build, because with two renderers mdBook would move the site into a subdirectory.
MDBOOK_LOG=error MDBOOK_OUTPUT='{"markdown": {}}' mdbook build docs --dest-dir "$TARGET/book-markdown"
python3 docs/tools/export_markdown.py "$TARGET/book-markdown" "$TARGET/book"
python3 docs/tools/check_links.py "$TARGET/book" || status=1
[ $status != 0 ] || echo "Open $TARGET/book/index.html"
exit $status
