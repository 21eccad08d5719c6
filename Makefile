# Start here:
#   make demo       payments that survive kill -9 of the leader and of a signer; KEEP=1 leaves everything running
#   make test       each crate's tests, and whole deployments; ONLY=text runs any test with that in its name
#   make build      all programs, into target/debug
#
# Change the code:
#   make check      format, clippy, and the unit tests of the crates that differ from SINCE=HEAD
#   make test-core  only custody on SoftHSM, mTLS, fencing and a failover; needs no root
#   make test-rest  all other tests of CI; needs Tor, npm, Chromium and Patroni
#   make lint       format, clippy, shellcheck, actionlint, ruff, mypy, dependencies, alert rules
#   make ci         lint, test and test-rest: what each change must pass
#
# Set up and package:
#   make system     install the Debian packages that all targets need
#   make tools      install moto, Patroni and the clients that some tests need, into your cache directory
#   make packages   Debian packages, archives and checksums of this commit, into target/release-files
#   make release    the same, with images and SBOMs
#   make man        man pages and shell completions, into target/man and target/completions
#   make sealed-image CONFIG=folder KEYS=folder GENERATION=1 OUT=folder  a sealed signer's image; uses sudo
#
# CONTRIBUTING.md lists the long checks and the benchmarks.

CARGO ?= cargo
SCRIPTS := deploy/local/scripts
# Runs a command without the user's umask, locale and variables for Postgres.
PLAIN := $(SCRIPTS)/environment.sh
DEPLOYMENTS := $(CARGO) test --workspace --test deployments --
BUILT := $(or $(CARGO_TARGET_DIR),target)
# With these selected too, dependencies get the features that they have in the whole workspace, and are not built again.
SAME_FEATURES := $(patsubst %,--package=holdfast-%,cli gateway node softhsm-tests)
# With OPTIMIZE=no, a check uses the build of `make test`, because a short one gains less than the compiler takes.
OPTIMIZED = $(filter-out no,$(or $(OPTIMIZE),yes))
# Optimises these crates in a debug build.
OPTIMIZING = $(foreach crate,$(1),--config profile.dev.package.holdfast-$(crate).opt-level=2)

# A first build is faster without incremental compilation. If you edit the code, export CARGO_INCREMENTAL=1.
export CARGO_INCREMENTAL ?= 0
# Huge pages spare the compiler most of its page faults.
export MALLOC_CONF ?= thp:always,metadata_thp:always
# A compiler takes up to 1,400 MB. Cargo gets two thirds of the memory, and bitcoind.sh the rest.
export CARGO_BUILD_JOBS := $(or $(CARGO_BUILD_JOBS),$(shell $(SCRIPTS)/jobs.sh 2100))
# Debian installs some servers there, and leaves those folders off the PATH of users other than root.
export PATH := $(PATH):/usr/sbin:/sbin
# The PATH also lacks Postgres' own RPM packages, and Rust in the shell that has just installed it.
PATH := $(PATH)$(addprefix :,$(lastword $(sort $(wildcard /usr/pgsql-*/bin)))):$(or $(CARGO_HOME),$(HOME)/.cargo)/bin
# With this variable, `cd` prints into the output of a script.
unexport CDPATH

# Until SoftHSM is installed, the path in .cargo/config.toml applies.
SOFTHSM := $(shell $(SCRIPTS)/softhsm.sh)
ifneq ($(SOFTHSM),)
export HOLDFAST_SOFTHSM := $(SOFTHSM)
endif

# Without Landlock, the signer cannot confine itself, and refuses to start unless it is told to go on.
ifeq ($(shell $(SCRIPTS)/has.sh landlock; echo $$?),1)
export HOLDFAST_SIGNER__CONFINEMENT__REQUIRE := false
endif

.PHONY: help adversary chaos crashes fuzz histories system system-build system-lint system-fuzz system-demo system-bench system-test system-test-rest system-sealed bitcoind moto p11-kit patroni database-test build demo test bench lint man clean

help:
	@sed -n '/^$$/q; s/^# \?//p' Makefile

# Installs the missing Debian packages for a target. Lists them first, and asks if there is a terminal.
system-build system-lint system-fuzz system-demo system-bench system-test system-test-rest system-sealed:
	@$(SCRIPTS)/system.sh $(@:system-%=%)

# The packages for all targets.
system: system-test-rest

# Finds a bitcoind on PATH, or builds one, once, into the user's cache directory.
bitcoind: system-demo
	@nice $(SCRIPTS)/bitcoind.sh >/dev/null

# Installs moto_server, which simulates AWS, once, into the user's cache directory.
moto: system-bench
	@$(SCRIPTS)/moto.sh >/dev/null

# Finds a p11-kit that is new enough, or downloads one, once, into the user's cache directory.
p11-kit: system
	@$(SCRIPTS)/p11-kit.sh >/dev/null

# Installs Patroni, once, into the user's cache directory.
patroni: system
	@$(SCRIPTS)/patroni.sh >/dev/null

.PHONY: tools test-tools build-demo build-tests test-core test-rest
tools:
	@nice $(SCRIPTS)/tools.sh

test-tools:
	@nice $(SCRIPTS)/tools.sh test

# Cargo runs CARGO_BUILD_JOBS compilers, whatever make's `--jobs` says.
build: system-build
	MAKEFLAGS= $(CARGO) build --workspace --bins

# Only the programs that the demo runs. With --workspace, their dependencies get the same features as in the tests.
build-demo: system-build
	MAKEFLAGS= $(CARGO) build --workspace --bin holdfast $(patsubst %,--bin holdfast-%,demo front node signer $(if $(KEEP),gateway))

# Builds bitcoind at the same time as Holdfast, with lower priority.
demo: system-demo
	@$(PLAIN) $(SCRIPTS)/obstacles.sh 3000
	@$(PLAIN) $(MAKE) --jobs=2 --no-print-directory bitcoind build-demo
	@$(PLAIN) "$$($(SCRIPTS)/target.sh)/debug/holdfast-demo" $(if $(KEEP),--keep)

LONG_TESTS = $(shell grep '^\w' $(SCRIPTS)/long-tests.txt)

# One call for the programs and their tests leaves no core idle between the two.
build-tests: system-build
	MAKEFLAGS= $(CARGO) build --workspace --bins --tests

# Runs the tests that suites.txt gives to the target, or those that ONLY chooses from all.
RUN_SUITE = $(PLAIN) $(SCRIPTS)/test.sh $(if $(ONLY),,--suite $@) --workspace --tests -- $(or $(ONLY:%='%'),$(LONG_TESTS:%=--skip %))

# The set-up runs beside the build.
test: system-test
	@$(PLAIN) $(SCRIPTS)/obstacles.sh 5000
	@$(PLAIN) $(MAKE) --jobs=3 --no-print-directory build-tests bitcoind test-tools
	$(if $(ONLY),,$(PLAIN) $(SCRIPTS)/doc-tests.sh $(SAME_FEATURES))
	$(RUN_SUITE)

test-rest: system-test-rest
	@$(PLAIN) $(SCRIPTS)/obstacles.sh 5000
	@$(PLAIN) $(MAKE) --jobs=3 --no-print-directory build-tests bitcoind tools
	$(RUN_SUITE)

CORE_TESTS := $(patsubst %,custody::pkcs11%::,_keys _processes _sealed) custody::pkcs11:: \
	keys_stay::two_tokens:: takeovers::frozen:: p7_a_node_fails_over_on_pkcs11

test-core: system-demo
	@$(PLAIN) $(SCRIPTS)/obstacles.sh 3500
	@$(PLAIN) $(MAKE) --jobs=2 --no-print-directory bitcoind build
	$(PLAIN) $(CARGO) test $(SAME_FEATURES) --package=holdfast-proto --lib -- tls::
	$(PLAIN) $(CARGO) test --workspace --test signer --test deployments -- $(CORE_TESTS)
	@$(SCRIPTS)/has.sh landlock || echo "The tests' signers were NOT CONFINED, because this kernel lacks the Landlock of Linux 6.7."

.PHONY: test-long
test-long: system
	@$(PLAIN) $(SCRIPTS)/obstacles.sh 5000
	@$(PLAIN) $(MAKE) --jobs=2 --no-print-directory build-tests bitcoind
	$(PLAIN) $(SCRIPTS)/test.sh --workspace --tests -- $(LONG_TESTS)

.PHONY: flakes
flakes: system-test
	@$(PLAIN) $(SCRIPTS)/obstacles.sh 5000
	@$(PLAIN) $(MAKE) --jobs=3 --no-print-directory build bitcoind test-tools
	SEED='$(SEED)' RUNS='$(RUNS)' $(PLAIN) $(SCRIPTS)/flakes.sh $(ONLY:%='%')

.PHONY: ci runner
ci:
	.ci/run

# Prepares the container of a workflow. Its Rust lacks two components, and the checkout belongs to another user.
runner:
	rustup component add clippy rustfmt
	git config --system --add safe.directory '$(CURDIR)'

.PHONY: check clippy test-extended extended-results advisories ldk-test
check: clippy system-test
	$(SCRIPTS)/check.sh '$(or $(SINCE),HEAD)' $(SAME_FEATURES)

test-extended:
	@MAKE='$(MAKE)' $(SCRIPTS)/test-extended.sh '$(ONLY)'

extended-results:
	@$(SCRIPTS)/test-extended.sh --results '$(ONLY)'

advisories: system-lint
	$(SCRIPTS)/patches.sh --strict
	$(SCRIPTS)/cargo-deny.sh advisories

ldk-test: system-build
	cd signer/client/ldk-tests && $(CARGO) test --locked

.PHONY: mutants
mutants: system-build
	$(SCRIPTS)/mutants.sh $(SAME_FEATURES:%=--cargo-arg=%) $(if $(ONLY),--re '$(ONLY)') \
		$(if $(SAMPLE),--sharding round-robin --shard $$(($(or $(SEED),0) % $(SAMPLE)))/$(SAMPLE))

# Prints each history in which the thief wins, or an honest node is refused. Optimised, because it repeats each history often.
# The thefts under a bound then run again, against a signer without its cover rules.
SEARCH = env HOLDFAST_SEED=$(or $(SEED),1) HOLDFAST_RUNS=$(or $(RUNS),1000000000) HOLDFAST_MINUTES=$(or $(MINUTES),20) \
	HOLDFAST_THREADS=$(or $(THREADS),$$(nproc)) HOLDFAST_STOPS=$(or $(STOPS),4) \
	$(CARGO) test $(if $(OPTIMIZED),$(call OPTIMIZING,signer signer-guard signer-keys signer-rules signer-watchtower)) \
	--workspace --test signer -- --nocapture --test-threads $(or $(JOBS),1)
adversary: system-build bitcoind
	$(SEARCH) --include-ignored thefts::adversary::
	$(SCRIPTS)/without-cover.sh $(SEARCH) thefts::swaps:: adversary::exhaustive:: adversary::random::a_thief

fuzz: system-fuzz
	SEED='$(SEED)' $(SCRIPTS)/fuzz.sh '$(or $(MINUTES),10)' '$(ONLY)' $(SAME_FEATURES)

crashes: system-build
	HOLDFAST_CRASH_SEED=$(or $(SEED),1) HOLDFAST_CRASH_SEEDS=$(or $(SEEDS),1000) \
		$(CARGO) test --workspace --test crash -- p2_no_crash_closes losses::

.PHONY: liveness quarantine-test
liveness: system-demo
	HOLDFAST_SEED=$(or $(SEED),1) HOLDFAST_MINUTES=$(or $(MINUTES),60) HOLDFAST_THREADS=$(or $(THREADS),$$(nproc)) \
		$(CARGO) test --workspace --test crash -- --ignored --nocapture --test-threads 1 liveness::
	HOLDFAST_SEED=$(or $(SEED),1) HOLDFAST_MINUTES=$$((($(or $(MINUTES),60) + 5) / 6)) \
		$(CARGO) test --workspace --test postgres -- --nocapture p9_nothing_from_outside

quarantine-test: system bitcoind build
	HOLDFAST_PEERS=$(or $(PEERS),100) $(DEPLOYMENTS) --nocapture outsiders::crashes::p9_a_peer

.PHONY: upgrade-test release-fixtures
OLD_PROGRAMS = $(if $(PROGRAMS),echo '$(abspath $(PROGRAMS))',$(SCRIPTS)/release.sh programs '$(FROM)')
OLD_SOURCES = $(SCRIPTS)/release.sh sources '$(FROM)'

upgrade-test: bitcoind build
	old=$$($(OLD_PROGRAMS)) && HOLDFAST_OLD_PROGRAMS=$$old \
		$(DEPLOYMENTS) --ignored --nocapture upgrades::rolling upgrades::withdrawals upgrades::keys::p2_

release-fixtures: bitcoind
	old=$$($(OLD_PROGRAMS)) && HOLDFAST_OLD_PROGRAMS=$$old $(DEPLOYMENTS) --ignored upgrades::write
	old=$$($(OLD_SOURCES)) && HOLDFAST_RELEASE=$$old $(CARGO) test --workspace --test interface -- --ignored

# Starts no new history after the time is up. Plays THREADS of each kind at once, and each line names its seed.
histories: system bitcoind build
	HOLDFAST_SEED=$(or $(SEED),2) HOLDFAST_ROUNDS=$(or $(ROUNDS),10) $(if $(SEEDS),HOLDFAST_SEEDS=$(SEEDS)) \
		HOLDFAST_SECONDS=$$((60 * $(or $(MINUTES),60))) HOLDFAST_THREADS=$(or $(THREADS),1) \
		$(DEPLOYMENTS) --nocapture --test-threads 2 $(if $(filter withdrawals,$(ONLY)),,money_on_chain::random::) \
		$(if $(filter ledger,$(ONLY)),,withdrawal_histories::p2_random)

# With FROM or PROGRAMS, it judges that release instead of today's programs.
.PHONY: keys-test
KEY_SEEDS = HOLDFAST_SEED=$(or $(SEED),2) HOLDFAST_SEEDS=$(or $(SEEDS),10)
keys-test: system bitcoind build
ifeq ($(FROM)$(PROGRAMS),)
	$(KEY_SEEDS) $(DEPLOYMENTS) --nocapture gateways::keys::
else
	old=$$($(OLD_PROGRAMS)) && HOLDFAST_OLD_PROGRAMS=$$old $(KEY_SEEDS) \
		$(DEPLOYMENTS) --ignored --nocapture upgrades::keys::a_release
endif

.PHONY: cold-test
cold-test: system bitcoind build
	$(DEPLOYMENTS) --include-ignored money_on_chain::cold::

.PHONY: recoveries
recoveries: system bitcoind build
	HOLDFAST_LOSSES=$(ONLY) $(DEPLOYMENTS) --ignored --nocapture outages::losses:: $(if $(ONLY),,outages::old_image::)
	$(if $(ONLY),,$(DEPLOYMENTS) --include-ignored --nocapture outages::newer_than_backup::)

.PHONY: older-core-test bench-coins
older-core-test: system build
	older=$$($(SCRIPTS)/bitcoind.sh --older) && HOLDFAST_BITCOIND=$$older $(DEPLOYMENTS) money_on_chain:: high_fees::

bench-coins: system-build
	$(CARGO) test --release --package holdfast-wallet --lib -- --include-ignored --nocapture --test-threads 1 twenty_thousand

chaos: system bitcoind patroni build
	HOLDFAST_CHAOS_SEED=$(or $(SEED),2) HOLDFAST_CHAOS_MINUTES=$(or $(MINUTES),60) HOLDFAST_CHAOS_ONLY="$(ONLY)" \
		$(DEPLOYMENTS) --nocapture --test-threads 1 chaos::$(if $(ONLY),p2_)

.PHONY: month-test
month-test: system-build
	HOLDFAST_RATE=$(or $(RATE),15) HOLDFAST_SAMPLE=$(or $(SAMPLE),1) $(CARGO) test $(if $(OPTIMIZED),--release,$(SAME_FEATURES)) \
		--package holdfast-signer-guard --lib -- --ignored --nocapture tests::month::

.PHONY: day-test
day-test: system bitcoind build
	HOLDFAST_OUR_CHANNELS=$(or $(OURS),80) $(DEPLOYMENTS) --ignored --nocapture day::p9_a_full_day

database-test: system bitcoind patroni build
	$(DEPLOYMENTS) --include-ignored --nocapture --test-threads $(or $(THREADS),1) database:: --skip ::database:: --skip _database::

.PHONY: packages release package-test layout-test year-test helm-test aws-test
packages: system-build
	deploy/release/release.sh --packages

release: system-build
	deploy/release/release.sh

package-test: bitcoind build
	deploy/release/test-packages.sh $(BUILT)/debug

layout-test: bitcoind build
	deploy/release/test-layout.sh $(BUILT)/debug $(ONLY)

year-test: bitcoind build
	old=$$($(OLD_PROGRAMS)) && deploy/release/test-packages.sh $(BUILT)/debug "$$old" "$$($(OLD_SOURCES))"

WITH_OLD_RELEASE = $(if $(FROM),old=$$($(OLD_PROGRAMS)) && OLD_PROGRAMS=$$old OLD_SOURCES=$$($(OLD_SOURCES)))

helm-test: bitcoind build
	$(WITH_OLD_RELEASE) deploy/helm/check/run.sh $(BUILT)/debug

aws-test: bitcoind moto build
	$(WITH_OLD_RELEASE) deploy/aws/check.sh $(BUILT)/debug

.PHONY: sealed-image sealed-test
SEALED := $(BUILT)/sealed
AS_ROOT = $(if $(filter 0,$(shell id -u)),,sudo --preserve-env=MIRROR)
LEAN_PROGRAMS = deploy/release/programs.sh --lean holdfast-signer holdfast-warden

# Each image gets today's packages.
sealed-image: system-sealed
	$(foreach name,CONFIG KEYS GENERATION OUT,$(if $($(name)),,$(error $(name) is missing: see docs/how-to/sealed-signer.md)))
	$(AS_ROOT) rm -rf --one-file-system $(SEALED)/base
	$(AS_ROOT) deploy/sealed/base.sh $(SEALED)/base
	programs=$$($(LEAN_PROGRAMS)) && $(AS_ROOT) deploy/sealed/tools.sh deploy/sealed/image.sh \
		$(SEALED)/base "$$programs" '$(CONFIG)' '$(KEYS)' '$(GENERATION)' '$(OUT)'

$(SEALED)/test-base: | system-sealed
	deploy/sealed/base.sh $@

sealed-test: system system-sealed bitcoind build $(SEALED)/test-base
	programs=$$($(if $(PROGRAMS),echo '$(PROGRAMS)',$(if $(OPTIMIZED),$(LEAN_PROGRAMS),echo $(BUILT)/debug))) && \
		PATH=$(abspath $(BUILT))/debug:$$PATH \
		python3 -B deploy/sealed/check/story.py $(SEALED)/test-base "$$programs" "$$($(SCRIPTS)/bitcoind.sh)" $(ONLY)

INTEROP = $(CARGO) test --workspace --test interop -- --ignored --nocapture --test-threads $(or $(THREADS),3)

.PHONY: gateway-test
gateway-test: system bitcoind build
	HOLDFAST_KILLS=$(or $(KILLS),20) $(DEPLOYMENTS) --include-ignored --nocapture gateways::clients:: gateways::schema:: gateways::whole_graph::
	HOLDFAST_ROUNDS=$(or $(ROUNDS),40) $(DEPLOYMENTS) --nocapture gateways::history::
	$(INTEROP) gateway::

# Lists the fields of LND's requests that the gateway lacks.
.PHONY: lnd-fields
lnd-fields: system
	LND_SOURCE=$(abspath $(LND_SOURCE)) $(CARGO) test --workspace --bin holdfast-gateway -- --ignored lnd_has_no_field

# Building the examples also checks them, with tsc and go vet.
.PHONY: examples-test
examples-test: system bitcoind build
	for language in python typescript go; do $(SCRIPTS)/example.sh $$language >/dev/null || exit; done
	$(PLAIN) $(DEPLOYMENTS) --include-ignored gateways::examples::

.PHONY: interop limits-test
interop: bitcoind build
	$(if $(filter-out lnd cln eclair,$(ONLY)),$(error ONLY must be lnd, cln or eclair))
	HOLDFAST_RESTARTS=$(RESTARTS) $(INTEROP) --skip comparison:: --skip limits::p7_a_busy $(ONLY)
	$(if $(filter eclair,$(ONLY)),,$(MAKE) limits-test)

limits-test: bitcoind build
	$(if $(filter-out lnd cln,$(ONLY)),$(error ONLY must be lnd or cln))
	HOLDFAST_SEED=$(or $(SEED),1) HOLDFAST_ROUNDS=$(or $(ROUNDS),3) HOLDFAST_SECONDS=$$((60 * $(or $(MINUTES),20))) \
		$(INTEROP) limits::p7_a_busy_channel_with_$(ONLY)

# The parts that start a node share one release build. With another list of programs, Cargo would compile the dependencies again.
BUILD_FOR_BENCH = $(CARGO) build --release --workspace --bin holdfast $(patsubst %,--bin holdfast-%,node signer front gateway bench)
# The tests that make a load are debug builds, and find the release build here.
bench: export HOLDFAST_PROGRAMS = $(abspath $(BUILT)/release)

# Measures only. It does not fail if something is slow. ONLY is payments, signers, trips, fronts, takeovers, signatures,
# custody, aged, gateway, history, invoices, routing, light, steady, pair, calls, trace or others. The last eleven run only if you name them.
# `light` and `steady` need LND, `trace` also tcpdump and root, and `others` also Eclair. `steady` takes MINUTES, RATE and INTERVAL,
# and `light` ROUNDS. Both take BESIDE=folder with the programs of another build. For LND on Postgres, build it with the tag kvdb_postgres.
# If you name `trips`, it also times a pair of nodes at round trips of 0, 2 and 10 ms, and takes the COUNT of payments for each.
# `pair` needs any LND, and takes ROUNDS, the COUNT of payments in each, their SAT, and BESIDE.
# `calls` needs any LND, and takes ROUNDS of each call, IDLE in seconds, and the aged node's DEPOSITS and COUNT of payments.
# `invoices` takes their RATE and MINUTES. At the default of 240 a second, it needs 8 GB of memory and 10 GB of disk.
# `aged` takes SIZES in percent, STEPS, LOAD in seconds, its RATE, and the DEPOSITS of the step `ages`.
bench: $(if $(filter invoices routing,$(ONLY)),system-build,system-bench bitcoind moto)
ifeq ($(filter signatures custody gateway history invoices routing light steady pair calls trace others,$(ONLY)),)
	$(BUILD_FOR_BENCH)
	@$(BUILT)/release/holdfast-bench $(if $(ONLY),--only $(ONLY)) $(if $(JSON),--json $(abspath $(JSON))) \
		$(if $(SIZES),--sizes $(SIZES)) $(if $(STEPS),--steps $(STEPS)) $(if $(LOAD),--load $(LOAD)) $(if $(RATE),--load-rate $(RATE)) \
		$(if $(DEPOSITS),--deposits $(DEPOSITS))
endif
ifeq ($(or $(ONLY),signatures),signatures)
	@$(CARGO) bench --quiet --workspace --bench signatures
endif
ifeq ($(or $(ONLY),custody),custody)
	@echo 'Custody backends: start, signatures and ECDH'
	@$(CARGO) bench --quiet --workspace --bench custody
endif
ifeq ($(ONLY),gateway)
	$(BUILD_FOR_BENCH)
	@$(CARGO) test --quiet --workspace --test deployments -- --ignored --nocapture gateways::figures::
endif
ifeq ($(ONLY),history)
	@$(CARGO) test --quiet --workspace --test signer -- --ignored --nocapture measure_a_long_history
endif
ifeq ($(ONLY),invoices)
	@$(if $(RATE),HOLDFAST_RATE=$(RATE)) $(if $(MINUTES),HOLDFAST_MINUTES=$(MINUTES)) \
		$(CARGO) test --quiet $(call OPTIMIZING,signer-guard signer-rules) $(SAME_FEATURES) --package holdfast-signer-guard --lib \
		-- --ignored --nocapture tests::full_catalogs::
endif
ifeq ($(ONLY),routing)
	@HOLDFAST_GRAPH='$(if $(GRAPH),$(shell realpath -m -- '$(GRAPH)'))' HOLDFAST_SEED='$(SEED)' HOLDFAST_PAYMENTS='$(PAYMENTS)' \
		HOLDFAST_PAYERS='$(PAYERS)' $(CARGO) test --quiet --workspace --test routing -- --ignored --nocapture
endif
ifneq ($(filter light steady pair calls trips trace others,$(ONLY)),)
	$(BUILD_FOR_BENCH)
	@$(if $(MINUTES),HOLDFAST_MINUTES=$(MINUTES)) HOLDFAST_RATE=$(RATE) HOLDFAST_INTERVAL=$(INTERVAL) \
		HOLDFAST_ROUNDS=$(ROUNDS) HOLDFAST_COUNT=$(COUNT) HOLDFAST_SAT=$(SAT) HOLDFAST_BESIDE='$(abspath $(BESIDE))' \
		HOLDFAST_IDLE=$(IDLE) HOLDFAST_DEPOSITS=$(DEPOSITS) \
		$(CARGO) test --quiet --workspace --test interop -- --ignored --nocapture --test-threads 1 \
		$(if $(filter others,$(ONLY)),comparison:: --skip light:: --skip steady:: --skip pair:: --skip calls:: --skip trips:: --skip trace::,comparison::$(ONLY))
endif

# `--all-targets` leaves out a test with `test = false`, even one that is named beside it.
clippy: system-build
	$(CARGO) fmt --all --check
	$(CARGO) clippy --workspace --all-targets --locked -- --deny warnings
	$(CARGO) clippy --workspace --test interop --locked -- --deny warnings

lint: system-lint clippy
	$(SCRIPTS)/features.sh
	$(SCRIPTS)/patches.sh
	$(CARGO) tree --quiet --locked --depth 0 --manifest-path signer/client/ldk-tests/Cargo.toml
	$(SCRIPTS)/lint-python.sh
	$(SCRIPTS)/actionlint.sh
	$(SCRIPTS)/cargo-deny.sh
	shellcheck $(filter-out %/python.sh,$(wildcard $(SCRIPTS)/*.sh deploy/pkcs11/*/*.sh deploy/postgres/*.sh)) deploy/postgres/holdfast-postgres
	shellcheck --external-sources --check-sourced node/cli/src/commands/init/*.sh
	shellcheck $(wildcard $(patsubst %,deploy/%/*.sh,aws aws/* helm/check images release release/test sealed) deploy/release/debian/p*)
	shellcheck .ci/run deploy/sealed/root/usr/lib/holdfast/open-state
	cd deploy/monitoring && promtool check rules alerts.yml && promtool test rules *_test.yml
	@echo 'checking that ring, a second cryptography library, is only in the tests'
	@! $(CARGO) tree --quiet --locked --package holdfast-node --package holdfast-cli --package holdfast-signer --edges normal --invert ring 2>/dev/null | grep .
	@echo 'checking that the lean signer has no client of AWS'
	@lean=$$($(CARGO) tree --quiet --locked --no-default-features --package holdfast-signer --package holdfast-warden --edges normal) && \
		! echo "$$lean" | grep -E ' aws-(config|sdk|smithy)'

man: build
	@for program in holdfast holdfast-front holdfast-gateway holdfast-node holdfast-signer; do \
		$(BUILT)/debug/$$program man --dir $(BUILT)/man || exit 1; \
		for shell in bash zsh fish; do \
			mkdir -p $(BUILT)/completions/$$shell; \
			$(BUILT)/debug/$$program completions $$shell >$(BUILT)/completions/$$shell/$$program || exit 1; \
		done; \
	done
	@echo '$(BUILT)/man, $(BUILT)/completions'

clean:
	$(CARGO) clean
