# Builds the server and worker images. Run from the repository root, with BuildKit:
#
#   docker build -f deploy/docker/Dockerfile --target server -t boomerang .
#   docker build -f deploy/docker/Dockerfile --target worker -t boomerang-worker .
#
# The final stages only copy files, so deploy/tests/test_image.py can test them without a container
# engine. All stages must use the same Debian release, because the programs link its C library.

# The stage that provides the programs: `source` or `tarball`.
ARG PROGRAMS=source

FROM docker.io/library/rust:1.100-slim-bookworm AS source
WORKDIR /src
COPY scripts/setup.sh scripts/
RUN scripts/setup.sh dist
COPY . .
# Cargo detects changes by modification time, and the cached output may be from a newer checkout.
RUN find . -type f -exec touch {} +
# Each job needs about 2 GB of memory while RocksDB compiles. The default is one job per core.
ARG CARGO_BUILD_JOBS=default
RUN --mount=type=cache,id=boomerang-registry,target=/usr/local/cargo/registry,sharing=locked \
    --mount=type=cache,id=boomerang-rocksdb,target=/root/.cache/boomerang,sharing=locked \
    --mount=type=cache,id=boomerang-target,target=/src/target,sharing=locked \
    make dist-build && deploy/docker/stage.sh target/dist /stage

# For `scripts/release.sh images`, whose build context is this directory and the release's tarball.
FROM docker.io/library/rust:1.100-slim-bookworm AS tarball
WORKDIR /src
COPY . .
RUN ./stage.sh boomerang.tar.gz /stage

FROM ${PROGRAMS} AS build

FROM docker.io/library/debian:bookworm-slim AS worker
LABEL org.opencontainers.image.title="boomerang-worker" \
    org.opencontainers.image.description="Runs jobs from the queues of a Boomerang cluster" \
    org.opencontainers.image.source="https://boomerang.invalid/owner/boomerang" \
    org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /stage/worker/ /
COPY --from=build --chown=10001:10001 /stage/empty/ /var/lib/boomerang-worker/
ENV BOOMERANG_WORKER_HEALTH_FILE=/tmp/boomerang-worker.health
USER 10001:10001
WORKDIR /var/lib/boomerang-worker
VOLUME ["/var/lib/boomerang-worker"]
HEALTHCHECK --interval=5s --timeout=5s --start-period=1m CMD ["boomerang-worker", "--check-health"]
ENTRYPOINT ["boomerang-worker"]

# The last stage is the default target.
FROM docker.io/library/debian:bookworm-slim AS server
LABEL org.opencontainers.image.title="boomerang" \
    org.opencontainers.image.description="A durable, replicated scheduler for tasks, jobs and workflows" \
    org.opencontainers.image.source="https://boomerang.invalid/owner/boomerang" \
    org.opencontainers.image.licenses="Apache-2.0"
COPY --from=build /stage/server/ /
COPY --from=build --chown=10001:10001 /stage/empty/ /var/lib/boomerang/
ENV BOOMERANG_DATA_DIR=/var/lib/boomerang \
    BOOMERANG_TCP_ADDR=0.0.0.0:9973 \
    BOOMERANG_HTTP_ADDR=0.0.0.0:9974 \
    BOOMERANG_PEER_ADDR=0.0.0.0:9975
USER 10001:10001
VOLUME ["/var/lib/boomerang"]
EXPOSE 9973 9974 9975
HEALTHCHECK --interval=5s --timeout=5s --start-period=5m CMD ["boomerang", "health"]
ENTRYPOINT ["boomerang-entrypoint"]
