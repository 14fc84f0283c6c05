# Run `boomtool apply -f boomerang.yaml` with each deployment. Add --dry-run to see the changes.
queues:
  example-emails:
    # The mail provider's limit, shared by all workers.
    rate_limit: 10
    rate_period: 1s
    retry: {attempts: 8, backoff: exponential, interval: 1s, interval_max: 10m}
    # The report reads the finished jobs of the last day.
    keep: 2 days

schedules:
  example-nightly-report:
    cron: "0 3 * * *"
    zone: Europe/Berlin
    job:
      queue: example-emails
      handler: report
      payload: {to: ops@example.com}
