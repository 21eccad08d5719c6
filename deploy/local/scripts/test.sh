#!/usr/bin/env bash
# test.sh ARGUMENT... -- [FILTER...]
#
# Runs the tests that these arguments of `cargo test` choose, and prints the slowest. It uses cargo-nextest, which it
# downloads once. If there is none for this machine, or with NEXTEST=no, it uses `cargo test`, which takes longer.
set -euo pipefail

readonly PACKAGE=cargo-nextest-0.9.132-hb17b654_0:a77214b86490ccf69d3f3fe90cdd25fb537d9b55a717b9ba86cc1b7ade0e45a1
readonly TEST_MEGABYTES=1000
scripts=$(dirname "$0")

skipped=() notes=
skip_what_cannot_run() {
  local line name lacking=
  while IFS= read -r line; do
    if [[ $line == [a-z]* ]]; then
      lacking=
      for name in ${line%%:*}; do "$scripts/has.sh" "$name" || lacking+=" $name"; done
      [ -z "$lacking" ] || notes+="NOT RUN, because this machine lacks$lacking (${line#*: }):"$'\n'
    elif [[ $line == ' '* && -n $lacking ]]; then
      notes+=$line$'\n'
      for name in $line; do skipped+=(--skip "$name"); done
    fi
  done <"$scripts/needs.txt"
}
# In CI, a test that cannot run fails.
[ -n "${CI:-}" ] || skip_what_cannot_run
set -- "$@" "${skipped[@]}"
log=$(mktemp)
trap 'rm -f "$log"; printf %s "$notes"' EXIT

if [ "${NEXTEST:-}" = no ]; then
  nextest=
elif folder=$("$scripts/conda.sh" "$PACKAGE"); then
  nextest=$folder/bin/cargo-nextest
else
  nextest=$(command -v cargo-nextest || true)
fi
if [ -z "$nextest" ]; then
  export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$("$scripts/jobs.sh" "$TEST_MEGABYTES")}
  "${CARGO:-cargo}" test --no-fail-fast "$@" | tee "$log"
  grep --quiet '^test result: ok. [1-9]' "$log" || { echo 'no test has run: check the filter' >&2; exit 1; }
  exit
fi

# Most tests wait much of the time.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$("$scripts/jobs.sh" "$TEST_MEGABYTES" 2)}
status=0
"$nextest" nextest run --color never "$@" 2>&1 | tee "$log" || status=$?
printf '\nThe slowest tests, in seconds:\n'
sed -nE 's/^ *(PASS|LEAK) \[ *([0-9]+)\.[0-9]+s\] (\([^)]*\) )?/\2\t/p' "$log" | sort --numeric-sort --reverse | sed -n 1,15p
sed -n '/^ *Summary \[/p' "$log"
exit "$status"
