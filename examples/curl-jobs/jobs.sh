#!/bin/sh
# Submits, inspects, reschedules and cancels jobs with curl. jq only formats the responses.
set -eu
URL=${BOOMERANG_URL:-http://127.0.0.1:9974}

api() { # api <method> <path> [JSON body]
    curl -sS -X "$1" "$URL/v1/$2" ${3:+-H 'Content-Type: application/json' -d "$3"}
}

echo '# Submit a command, and wait for its result'
job='{
  "queue": "example-shell",
  "command": "tr a-z A-Z",
  "payload": "hello, worker\n",
  "idempotency_key": "greeting-1"
}'
id=$(api POST jobs "$job" | jq -r .id)
api GET "jobs/$id/result?wait=30s" | jq -c '{state, exit_code, log_tail}'

echo '# Repeat the request: the idempotency key returns the same job'
api POST jobs "$job" | jq -c '{state, duplicate}'

echo '# Find out why a job failed'
id=$(api POST jobs '{
  "queue": "example-shell",
  "command": "echo the disk is full; exit 3",
  "retry": {"attempts": 2, "interval": "100ms"}
}' | jq -r .id)
api GET "jobs/$id/result?wait=30s" | jq -c '{state}'
api GET "jobs/$id/attempts" | jq -c '.attempts[] | {attempt, state, exit_code, log_tail}'

echo '# Submit a job for tomorrow with your own key, and use the key to run it now'
api POST jobs '{
  "queue": "example-shell",
  "command": "echo exported",
  "delay": "1 day",
  "key": "export-17"
}' | jq -c '{state}'
api PATCH 'jobs/key:export-17?queue=example-shell' '{"delay": "0s"}' >/dev/null
api GET 'jobs/key:export-17/result?queue=example-shell&wait=30s' | jq -c '{state, log_tail}'

echo '# Cancel a job by its key'
api POST jobs '{
  "queue": "example-shell",
  "command": "echo exported",
  "delay": "1 day",
  "key": "export-18"
}' | jq -c '{state}'
api POST 'jobs/key:export-18/cancel?queue=example-shell' | jq -c '{state, in_flight}'

echo '# List the failed jobs'
api GET 'jobs?queue=example-shell&state=failed' | jq -c '.jobs[] | {command, attempt}'
