# `make help` lists the targets. CONTRIBUTING.md describes the test tiers and the scripts.

TARGET := $(or $(CARGO_TARGET_DIR),target)
DEBUG := $(TARGET)/debug
PROFILE := release
RELEASE := $(TARGET)/$(PROFILE)
# The server's features in a debug build. 'brokers' is slow to compile, so `make run` and
# `make cluster` lack it by default.
FEATURES ?=

# Selecting one small test makes Cargo resolve features as `cargo test` does, so that `make run` and
# `make test` share their build of the server. It also builds the `cluster` launcher.
BUILD = cargo build --features=$(FEATURES) --test make_cluster
# Excludes boomerang-postgres, to keep the first `make run` short.
PROGRAMS := --bin boomerang --bin boomtool --bin boomerang-worker
# The packages and features of every shipped build. deploy/sbom.py and tests/workspace.rs read this
# line. Excludes jepsen, which would enable tokio's test-util feature in the server.
RELEASE_ARGS := -p boomerang -p boomtool -p boomerang-worker -p boomerang-postgres --features brokers,jemalloc
BENCH_ARGS := -p boomerang-bench -p boomerang-testkit
BUILD_RELEASE := cargo build --profile $(PROFILE) $(RELEASE_ARGS) --bins

.PHONY: help setup setup-run build run cluster cluster-down test check lint fix generate docs qualify qualify-build nightly release dist-build dist bench-build bench bench-peers clean-data

help: ## List the targets
	@sed -n 's/^\([a-z-]*\):[^#]*## \(.*\)/  \1\t\2/p' $(MAKEFILE_LIST) | expand -t 16

setup: ## Install what the build and `make test` need (SKIP_SETUP=1 skips this in every target)
	@scripts/setup.sh test

setup-run:
	@scripts/setup.sh run

build test: FEATURES = brokers
build: setup-run ## Build all programs for development, including benchmarks and the fault tester
	$(BUILD) --bins --examples

run: setup-run ## Build and run one development node on loopback (FEATURES=brokers adds Kafka, NATS and AMQP)
	@[ -x $(DEBUG)/boomerang ] || echo "The first build takes 7 to 15 minutes on two cores, a third of it for RocksDB."
	$(BUILD) $(PROGRAMS)
	@echo
	@echo "Try it from another terminal:"
	@echo "  $(DEBUG)/boomtool listen --tcp 127.0.0.1:9000 --count 1 &"
	@echo "  $(DEBUG)/boomtool task create 'hello, future me' --delay 3s --callback tcp://127.0.0.1:9000"
	@echo
	@$(DEBUG)/boomerang dev $(ARGS)

cluster: setup ## Start etcd and three local nodes, with logs in .boomerang-cluster/logs
	$(BUILD) $(PROGRAMS)
	@BIN=$(abspath $(DEBUG)) $(DEBUG)/cluster up

cluster-down: ## Stop the local cluster
	@if [ -d "$${CLUSTER_DIR:-.boomerang-cluster}" ]; then \
		[ -x $(DEBUG)/cluster ] || { echo "$(DEBUG)/cluster is missing; run 'make build'" >&2; exit 1; }; \
		$(DEBUG)/cluster down; fi

test: setup ## Run the fast tests (ARGS=cron filters by name)
	@FEATURES=$(FEATURES) tests/rust/run fast $(ARGS)

check: ## Run one test suite (SUITE=sdk), or list the suites
	@scripts/check.sh $(SUITE) $(ARGS)

lint: setup-run ## Check formatting, clippy and dependency licenses
	@tests/lint/run

fix: setup-run ## Apply clippy's suggestions and format the code
	cargo clippy --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

generate: setup ## Update the generated files: protobuf and REST code, golden files, OpenAPI and SDK types
	cargo run -p boomerang-generate
	UPDATE_FORMATS=1 UPDATE_OPENAPI=1 cargo test --lib -- golden committed_openapi_document
	sdk/run generate

docs: setup-run ## Build the documentation site in target/book, and check the links in all Markdown files
	$(BUILD) $(PROGRAMS) --bin boomerang-postgres
	@BIN=$(DEBUG) scripts/docs.sh

qualify: ## Test the shipped programs before a release; resumes after an interruption (ARGS=celery reruns a suite)
	@scripts/setup.sh ci
	@scripts/check.sh --tier qualify $(ARGS)

qualify-build: dist-build
	$(MAKE) bench-build PROFILE=dist

nightly: setup ## Run the long searches that are next in turn (MINUTES=120; ARGS='soak fuzz' selects suites)
	@scripts/check.sh --tier nightly $(ARGS)

release: setup-run ## Build optimized programs, and check their features (PROFILE=dist adds LTO)
	$(BUILD_RELEASE) $(LOCKED)
	@scripts/check-programs.sh $(RELEASE)

# The C++ compiler of Cargo's build scripts. Make's own default is g++.
CXX_OF_CARGO = $(if $(filter default,$(origin CXX)),c++,$(CXX))

# Builds the programs of the packages and of the images.
#
# Folding identical functions makes the server smaller. It needs LLD, which Rust uses by default on
# x86-64. The variable adds to the flags in .cargo/config.toml.
dist-build qualify-build: export CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUSTFLAGS := -C link-arg=-Wl,--icf=all
# The supported systems have the libstdc++ of GCC 12, so build.rs links a newer one statically. That
# of Debian 12 stays dynamic, because its archive needs glibc 2.36.
dist-build qualify-build: export BOOMERANG_STATIC_LIBSTDCXX := $(shell \
	release=$$(echo _GLIBCXX_RELEASE | $(CXX_OF_CARGO) -E -P -x c++ -include cstddef - 2>/dev/null | tail -n 1); \
	[ "$$release" -gt 12 ] 2>/dev/null && echo 1)
# Otherwise, the C and C++ code would need the version of macOS that builds it.
dist-build qualify-build: export MACOSX_DEPLOYMENT_TARGET := 13.0
dist-build:
	@scripts/setup.sh dist
	$(MAKE) release PROFILE=dist LOCKED=--locked

dist: ## Build a Debian package, a tarball, wheels and npm packages in target/packages
	@scripts/setup.sh packages
	$(MAKE) dist-build
	@BIN=$(TARGET)/dist scripts/dist.sh

bench-build: setup ## Build the optimized programs and boomerang-bench
	$(BUILD_RELEASE) $(BENCH_ARGS)

bench: bench-build ## Measure the table in docs/operations/performance.md (ARGS='--scale 0.1 --rows single,drain')
	@BIN=$(RELEASE) tools/bench/scripts/table.sh $(ARGS)

bench-peers: $(if $(BIN),,bench-build) ## Compare with other systems (ARGS='--rows ts-work', '--against DIR' for another build, --update for the docs)
	@BIN=$(or $(BIN),$(RELEASE)) tools/bench/peers/run.py $(ARGS)

clean-data: cluster-down ## Delete the data of `make run` and `make cluster`
	rm -rf .boomerang-dev .boomerang-cluster
