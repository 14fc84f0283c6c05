#!/bin/sh
# Runs MinIO, the S3 server that backups are tested against, and installs it first if necessary.
# With the argument 'install', the script only installs it.
cd "$(dirname "$0")/../../.." && . tests/lib.sh
has minio || install_tool minio from_conda minio-server=2025.01.20.14.49.07
[ "${1:-}" = install ] || exec minio "$@"
