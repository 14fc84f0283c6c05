"""Fails unless Schemathesis reached every operation.

Usage: reached.py OPENAPI_DOCUMENT HAR_REPORT

An operation is reached if a request passed authentication and validation, that is, the response
was 2xx, 404 or 409. Schemathesis's own count is not enough, because it also includes operations
that rejected every request.
"""

import json
import re
import sys
from pathlib import Path
from urllib.parse import urlsplit

METHODS = {"get", "put", "post", "delete", "patch", "head", "options", "trace"}
# Operations that need not be reached. They need a browser's Origin header or a cluster with etcd,
# or are too expensive to fuzz. `server::rest::tests` and `web/run e2e` cover them.
EXEMPT = re.compile(r"POST /v1/(session|cluster/rebalance|nodes/.*|groups/.*/move)")

document, har = (json.loads(Path(name).read_text()) for name in sys.argv[1:])
# Literal paths take precedence over paths with parameters, as in the router.
paths = sorted(document["paths"], key=lambda path: "{" in path)
patterns = {path: re.sub(r"\{\w+\}", "[^/]+", path.replace("{receiver_url}", ".+")) for path in paths}
operations = {f"{method.upper()} {path}": [] for path in paths for method in document["paths"][path] if method in METHODS}
for entry in har["log"]["entries"]:
    request_path = urlsplit(entry["request"]["url"]).path
    path = next((path for path in paths if re.fullmatch(patterns[path], request_path)), None)
    operations.get(f"{entry['request']['method']} {path}", []).append(entry["response"]["status"])
unreached_operations = []
for operation, statuses in operations.items():
    if EXEMPT.fullmatch(operation) or any(200 <= status < 300 for status in statuses):
        continue
    if {404, 409} & set(statuses):
        print(f"reached, but only with 404 or 409: {operation}")
    else:
        unreached_operations.append(operation)
if unreached_operations:
    sys.exit("FAILED: no valid request reached " + ", ".join(unreached_operations))
exempt_count = sum(bool(EXEMPT.fullmatch(operation)) for operation in operations)
print(f"{len(operations) - exempt_count} operations were reached; {exempt_count} are covered by other tests")
