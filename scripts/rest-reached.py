"""Fails unless schemathesis has reached every operation. Arguments: the OpenAPI document, and the run's JSON report.

An operation is reached when a valid request got past authentication and validation: it succeeded, found nothing by that id, or met
a conflict. The report's own count of tested operations includes those that refused every request.
"""

import json
import sys
from pathlib import Path

METHODS = {"get", "put", "post", "delete", "patch", "head", "options", "trace"}

document, report = (json.loads(Path(name).read_text()) for name in sys.argv[1:])
operations = [f"{method.upper()} {path}" for path, item in document["paths"].items() for method in item if method in METHODS]
missed = []
for operation in operations:
    phases = report["valid_rates"].get(operation, {}).values()
    if any(phase["accepted"] for phase in phases):
        continue
    # "unreachable" is the report's word for 404.
    if any(phase["unreachable"] or phase["conflicts"] for phase in phases):
        print(f"reached, but only with 404 or 409: {operation}")
    else:
        missed.append(operation)
if missed:
    sys.exit("FAILED: no valid request reached " + ", ".join(missed))
print(f"all {len(operations)} operations were reached")
