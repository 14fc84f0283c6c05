"""Fails unless schemathesis has reached every operation. Arguments: the OpenAPI document, and the run's HAR report.

An operation is reached when a valid request got past authentication and validation: it succeeded, found nothing by that id, or met
a conflict. The tool's own count of tested operations includes those that refused every request.
"""

import json
import re
import sys
from pathlib import Path
from urllib.parse import urlsplit

METHODS = {"get", "put", "post", "delete", "patch", "head", "options", "trace"}
# These need a browser's Origin, a cluster on etcd, or are too costly here; `server::rest::tests` and `scripts/panel.sh e2e` reach them.
ELSEWHERE = re.compile(r"POST /v1/(session|cluster/rebalance|nodes/.*|groups/.*/move)")

document, har = (json.loads(Path(name).read_text()) for name in sys.argv[1:])
# A path without parameters goes before one with, as in the router.
paths = sorted(document["paths"], key=lambda path: "{" in path)
patterns = {path: re.sub(r"\{\w+\}", "[^/]+", path.replace("{url}", ".+")) for path in paths}
operations = {f"{method.upper()} {path}": [] for path in paths for method in document["paths"][path] if method in METHODS}
for entry in har["log"]["entries"]:
    asked = urlsplit(entry["request"]["url"]).path
    path = next((path for path in paths if re.fullmatch(patterns[path], asked)), None)
    operations.get(f"{entry['request']['method']} {path}", []).append(entry["response"]["status"])
missed = []
for operation, statuses in operations.items():
    if ELSEWHERE.fullmatch(operation) or any(200 <= status < 300 for status in statuses):
        continue
    if {404, 409} & set(statuses):
        print(f"reached, but only with 404 or 409: {operation}")
    else:
        missed.append(operation)
if missed:
    sys.exit("FAILED: no valid request reached " + ", ".join(missed))
exempt = sum(bool(ELSEWHERE.fullmatch(operation)) for operation in operations)
print(f"{len(operations) - exempt} operations were reached; {exempt} are left to other tests")
