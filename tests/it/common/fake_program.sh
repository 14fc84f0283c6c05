#!/bin/sh
# Runs the commands in `<name>.sh`, where `<name>` is the link through which it was started. A test
# cannot write an executable itself: running it fails while a concurrent fork holds the file open.
. "$0.sh"
