#!/usr/bin/env bash
# test.sh ARGUMENT... -- [FILTER...]
#
# Runs the tests that these arguments of `cargo test` choose, and prints the slowest. It uses cargo-nextest, which it
# downloads once. If there is none for this machine, or with NEXTEST=no, it uses `cargo test`, which takes longer.
set -euo pipefail

readonly PACKAGE=cargo-nextest-0.9.132-hb17b654_0:a77214b86490ccf69d3f3fe90cdd25fb537d9b55a717b9ba86cc1b7ade0e45a1
readonly NEED_ROOT=(chaos::p2_ confinement::memory:: keys_stay::memory:: operators::init:: takeovers::cut_off::
  takeovers::hangs:: the_doctor_finds_wrong_clocks day::p9_ a_sealed_signer_keeps_its_address)

skipped=() notes=
skip() { # skip <reason> <test>...
  notes+="NOT RUN, because $1: ${*:2}"$'\n'
  for test in "${@:2}"; do skipped+=(--skip "$test"); done
}
# In CI, a test that cannot run fails.
if [ -z "${CI:-}" ]; then
  [ "$(id -u)" -eq 0 ] || skip 'you are not root' "${NEED_ROOT[@]}"
  [[ $(python3 --version) == 'Python 3.1'[012].* ]] || skip 'LNbits needs Python 3.10, 3.11 or 3.12' lnbits_
fi
set -- "$@" "${skipped[@]}"
log=$(mktemp)
trap 'rm -f "$log"; printf %s "$notes"' EXIT

if [ "${NEXTEST:-}" = no ]; then
  nextest=
elif folder=$("$(dirname "$0")/conda.sh" "$PACKAGE"); then
  nextest=$folder/bin/cargo-nextest
else
  nextest=$(command -v cargo-nextest || true)
fi
if [ -z "$nextest" ]; then
  "${CARGO:-cargo}" test --no-fail-fast "$@" | tee "$log"
  grep --quiet '^test result: ok. [1-9]' "$log" || { echo 'no test has run: check the filter' >&2; exit 1; }
  exit
fi

# Most tests wait much of the time.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$((2 * $(nproc)))}
status=0
"$nextest" nextest run --color never "$@" 2>&1 | tee "$log" || status=$?
printf '\nThe slowest tests, in seconds:\n'
sed -nE 's/^ *(PASS|LEAK) \[ *([0-9]+)\.[0-9]+s\] (\([^)]*\) )?/\2\t/p' "$log" | sort --numeric-sort --reverse | sed -n 1,15p
sed -n '/^ *Summary \[/p' "$log"
exit "$status"
