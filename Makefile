# Everything a person or CI does with Boomerang. `make help` lists it.
#
# Builds go to one folder outside the clone, shared by all clones, because RocksDB takes about fourteen minutes to
# compile, once per profile: set CARGO_TARGET_DIR to have it elsewhere. `run`, `test`, `verify` and `fix` share one
# profile (dev: with assertions, only what we build on is optimised), so they need one compile; only `bench`, `overload` and
# `release` build another.

export CARGO_TARGET_DIR ?= $(HOME)/.cache/boomerang/target
BIN := $(CARGO_TARGET_DIR)/debug
BENCH_BIN := $(CARGO_TARGET_DIR)/release

.DEFAULT_GOAL := help
.PHONY: job help setup build run cluster cluster-down test test-random verify fix bench overload release logins strangers rest sdk fuzz soak \
        clean-data jepsen jepsen-smoke jepsen-hour sim fresh coverage upgrade-test faktory

help: ## List the targets
	@sed -n 's/^\([a-z-]*\):[^#]*## \(.*\)/  \1\t\2/p' $(MAKEFILE_LIST) | expand -t 16

# To cargo, files of two clones that share the folder differ by their age only: it would take what another clone has built
# last for ours, and run its tests on that one's files. So after another one was there, all of ours count as changed.
.PHONY: ours
build test test-random verify fix coverage release strangers upgrade-test: ours
ours:
	@mkdir -p $(CARGO_TARGET_DIR)
	@[ "$$(cat $(CARGO_TARGET_DIR)/clone 2>/dev/null)" = "$(CURDIR)" ] || { \
		touch src/lib.rs src/wheel/mod.rs crates/*/src/lib.rs crates/*/src/main.rs jepsen/src/lib.rs; \
		echo "$(CURDIR)" >$(CARGO_TARGET_DIR)/clone; }

setup: ## Install what the system lacks: compiler, libclang, protoc, etcd, iproute2
	@scripts/setup.sh

# With a test, so that what they build on has the features that `test` wants: else that would compile the server once more.
build: setup
	@[ -d $(BIN)/deps ] || echo "First build: RocksDB compiles for about 14 minutes on two cores, once."
	cargo build --bins --test house

run: build ## Build, and run one node on loopback for trying things out
	@echo
	@echo "Try it from another terminal:"
	@echo "  $(BIN)/boomtool listen --tcp 127.0.0.1:9000 --count 1 &"
	@echo "  $(BIN)/boomtool task register 'hello, future me' --in 3s --callback tcp://127.0.0.1:9000"
	@echo "Or run a shell job on a worker: make job"
	@echo
	@$(BIN)/boomerang dev $(ARGS)

job: ## Beside `make run`: start two workers, and follow a shell job (LINE='uname -a')
	@BIN=$(BIN) scripts/job.sh

cluster: build ## Start etcd and three nodes on this machine, logs in .boomerang-cluster/logs
	@BIN=$(BIN) $(BIN)/cluster up

cluster-down: ## Stop them
	@if [ -d "$${FOLDER:-.boomerang-cluster}" ]; then \
		[ -x $(BIN)/cluster ] || { echo "$(BIN)/cluster is not there: 'make build' makes it" >&2; exit 1; }; \
		$(BIN)/cluster down; fi

test: setup ## Run every test, and the fault tests for a minute
	@[ -d $(BIN)/deps ] || echo "First build: RocksDB compiles for about 14 minutes on two cores, once."
	cargo test
	$(JEPSEN_SMOKE)

test-random: setup ## Run the tests that act at random with fresh seeds, ten times over (ROUNDS=10)
	@scripts/test-random.sh

.PHONY: cron
cron: setup ours ## The cron engine, optimised: a million lines against croner, 150 years by the minute, and its time limit
	cargo test -p boomerang-task --lib --config profile.dev.package.boomerang-task.opt-level=3 timetable -- --ignored --nocapture

jepsen: build ## Five nodes under mixed faults for three minutes, and what their clients and receivers saw
	$(BIN)/jepsen run --time 3m $(ARGS)

# On time after healing is 500 ms by default, fifty times what an idle machine needs. Where tests run other work does, too:
# beside a compiler up to 500 ms were seen, so 2 s here. The faults are the same each time, unless ARGS has another --seed.
# `test` runs it on what `cargo test` has built: without the tests' own dependencies, `build` would compile much of it again.
JEPSEN_SMOKE = $(BIN)/jepsen run --time 20s --after 20s --late 2s --faults kill,pause,partition \
	--out $(CARGO_TARGET_DIR)/jepsen-smoke $(if $(findstring --seed,$(ARGS)),,--seed 1) $(ARGS)

jepsen-smoke: build ## The same with killed, paused and cut off nodes, for about a minute
	$(JEPSEN_SMOKE)

jepsen-hour: build release ## Mixed faults for an hour, on what is shipped
	$(BIN)/jepsen run --time 1h --binaries $(BENCH_BIN) $(ARGS)

# All of it is our own code, and that is several times as quick when it is optimised. What it builds on stays as it is.
sim: setup ours ## Ten thousand simulated schedules, in about an hour and a half
	cargo build --bins --test house --config profile.dev.opt-level=1
	$(BIN)/jepsen sim --schedules 10000 $(ARGS)

.PHONY: sim-year long-run
sim-year: setup ours ## A simulated year of cron lines in three zones: every due instant is accounted for
	cargo test --test simulation every_instant_of_a_year -- --ignored

long-run: build ## A run of 10,000 steps on three nodes, whose leader is killed ten times
	cargo test --test alone ten_thousand_steps -- --ignored

verify: setup ## Check everything and change nothing: format, lints, documentation, dependencies, tests (what CI does)
	cargo fmt --all --check
	cargo clippy --all-targets -- --deny warnings
	RUSTDOCFLAGS="--deny warnings" cargo doc --no-deps --document-private-items
	@scripts/deny.sh
	$(MAKE) test

fresh: ## Set up in a bare root, as root; with FULL=1 also run, and run every test
	@scripts/fresh.sh

coverage: setup ## Count the lines that the default tests cover, by room; compiles our crates anew
	@scripts/coverage.sh $(ARGS)

upgrade-test: setup ## Roll a loaded cluster from an older release to this one and back
	@scripts/upgrade-test.sh

fix: ## Format, and apply what clippy can mend by itself
	cargo clippy --all-targets --fix --allow-dirty --allow-staged
	cargo fmt --all

release: setup ## Build what is shipped (not jepsen, whose simulation wants another tokio)
	cargo build --release -p boomerang -p boomtool -p boomerang-worker --bins
	@mkdir -p $(BENCH_BIN)/completions
	@$(BENCH_BIN)/boomtool manual $(BENCH_BIN)/man1
	@for shell in bash zsh fish; do $(BENCH_BIN)/boomtool completions $$shell >$(BENCH_BIN)/completions/boomtool.$$shell; done

bench: release ## Measure the table of docs/PERFORMANCE.md against its goals (ARGS='--scale 0.1 --rows single,drain')
	@BIN=$(BENCH_BIN) scripts/bench.sh $(ARGS)

.PHONY: bench-more profile
bench-more: release ## Measure what that table leaves out, as JSON lines: protocols, TLS, keys, lists, jobs, workflows, cron
	@BIN=$(BENCH_BIN) scripts/bench-more.sh

profile: release ## Draw flame graphs into docs/perf (ARGS='single drain'; needs perf)
	@BIN=$(BENCH_BIN) scripts/profile.sh $(ARGS)

.PHONY: panel-e2e
panel-e2e: $(if $(PANEL_BIN),,release build) ## Drive the panel in Chromium against three nodes with a million tasks: docs/PANEL.md
	@[ -d web/node_modules ] || (cd web && npm ci)
	@BIN=$(or $(PANEL_BIN),$(BENCH_BIN)) LAUNCHER=$(or $(PANEL_BIN),$(BIN))/cluster node --test-reporter=spec web/e2e/all.mjs

.PHONY: bench-pure instructions
bench-pure: setup ours ## Time wheel, apply, codec and cron with criterion, against the run before (ARGS=cron)
	cargo bench -p boomerang --features criterion --bench pure -- $(ARGS)

instructions: setup ours ## Count the instructions of a task: 3 % more than recorded fails (UPDATE=1 records; needs valgrind)
	@scripts/instructions.sh

overload: release ## Three nodes, offered twice what they carry for ten minutes: exit code 1 if a promise is broken
	@$(BENCH_BIN)/boomtool bench overload $(ARGS)

logins: release ## 2,000 wrong logins a second beside 5,000 registrations: exit code 1 if these take twice as long
	@$(BENCH_BIN)/boomtool bench logins $(ARGS)

strangers: setup ## Send a node a million frames that are no requests, in about a minute
	BOOMERANG_DAMAGED=1000000 cargo test --test it damaged_frames -- --nocapture

rest: build ## Ask a node over HTTP what its description allows, and much that it does not, for about five minutes (needs Python)
	@scripts/rest.sh

sdk: build ## Check the SDKs of Python and TypeScript against a node, for a minute (needs Python and Node.js)
	@scripts/sdk.sh

.PHONY: panel panel-check
panel: ## Build web/dist, which the node embeds, after a change in web/ (needs Node.js)
	@scripts/panel.sh build

panel-check: ## Check the panel: types, format, tests, size, and that web/dist is up to date (needs Node.js)
	@scripts/panel.sh check

faktory: build ## Run public clients of Faktory, unchanged, against a node (needs Python and Node.js; Ruby and Go if they are there)
	@BIN=$(BIN) scripts/faktory.sh

soak: release ## An hour under load and faults; again, and the next hour follows (ARGS='--time 4h'). Its folder has a page with pictures
	@$(BENCH_BIN)/boomtool bench soak $(ARGS)

fuzz: ## Fuzz what reads clients until stopped (needs nightly Rust and cargo-fuzz)
	cd fuzz && cargo +nightly fuzz run frames -- -max_len=40000

clean-data: cluster-down ## Delete the data of `make run`, `make cluster` and `make soak`
	rm -rf .boomerang-dev .boomerang-cluster .boomerang-soak
