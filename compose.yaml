# `docker compose up` starts one node and a worker. See docs/operations/docker.md.
name: boomerang
include:
  - deploy/compose.yaml
