#!/usr/bin/env bash
# test.sh [--suite test|test-rest] ARGUMENT... -- [FILTER...]
#
# Runs the tests that these arguments of `cargo test` choose, and prints the slowest and the processor time. With --suite,
# it runs only those that suites.txt gives to that target. It uses cargo-nextest, which it downloads once. If there is none
# for this machine, or with NEXTEST=no, it uses `cargo test`, which takes longer.
set -euo pipefail

readonly PACKAGE=cargo-nextest-0.9.132-hb17b654_0:a77214b86490ccf69d3f3fe90cdd25fb537d9b55a717b9ba86cc1b7ade0e45a1
readonly TEST_MEGABYTES=1000
scripts=$(dirname "$0")

# Prints the package and the name of each test. Only a runner learns to which package a test program belongs.
list_tests() {
  local runner="['sh', '-c', 'echo package \$CARGO_PKG_NAME && exec \"\$0\" \"\$@\"']"
  "${CARGO:-cargo}" test --config "target.'cfg(all())'.runner=$runner" "$@" --list 2> >(grep -v '^ *Running ' >&2) |
    awk '/^package / { package = $2 } sub(/: test$/, "") { print package, $0 }'
}

# Asks the machine only about what the chosen tests need, because some of the questions start a browser or a download.
skip_what_cannot_run() {
  local line heading name part lacking is_asked
  while IFS= read -r line; do
    if [[ $line == [a-z]* ]]; then heading=$line lacking='' is_asked=false; fi
    [[ $line == ' '* ]] || continue
    for part in $line; do
      grep --quiet --fixed-strings -- "$part" <<<"$tests" || continue
      if ! $is_asked; then
        is_asked=true
        for name in ${heading%%:*}; do "$scripts/has.sh" "$name" || lacking+=" $name"; done
        [ -z "$lacking" ] || notes+="NOT RUN, because this machine lacks$lacking (${heading#*: }):"$'\n'
      fi
      [ -n "$lacking" ] || continue
      notes+="  $part"$'\n'
      tests=$(grep --invert-match --fixed-strings -- "$part" <<<"$tests" || true)
    done
  done <"$scripts/needs.txt"
}

if [ "${1:-}" = --suite ]; then
  suite=$2
  shift 2
  # A failed build lists nothing, and must not make suites.txt look wrong.
  tests=$(list_tests "$@")
  tests=$("$scripts/suite.sh" "$suite" <<<"$tests")
else
  tests=$(list_tests "$@")
fi
tests=$(cut -d ' ' -f 2 <<<"$tests")

notes=
log=$(mktemp)
trap 'rm -f "$log"; printf %s "$notes"' EXIT
# In CI, a test that cannot run fails.
[ -n "${CI:-}" ] || skip_what_cannot_run
if [ -z "$tests" ]; then
  echo 'no test has run: check the filter' >&2
  [ "${NEXTEST_NO_TESTS:-}" = warn ]
  exit
fi
mapfile -t names <<<"$tests"
set -- "$@" --exact "${names[@]}"

if [ "${NEXTEST:-}" = no ]; then
  nextest=
elif folder=$("$scripts/conda.sh" "$PACKAGE"); then
  nextest=$folder/bin/cargo-nextest
else
  nextest=$(command -v cargo-nextest || true)
fi
if [ -z "$nextest" ]; then
  export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$("$scripts/jobs.sh" "$TEST_MEGABYTES")}
  "$scripts/timed.sh" "${CARGO:-cargo}" test --no-fail-fast "$@" | tee "$log"
  grep --quiet '^test result: ok. [1-9]' "$log" || { echo 'no test has run: check the filter' >&2; exit 1; }
  exit
fi

# Most tests wait much of the time.
export NEXTEST_TEST_THREADS=${NEXTEST_TEST_THREADS:-$("$scripts/jobs.sh" "$TEST_MEGABYTES" 2)}
status=0
"$scripts/timed.sh" "$nextest" nextest run --color never "$@" 2>&1 | tee "$log" || status=$?
printf '\nThe slowest tests, in seconds:\n'
sed -nE 's/^ *(PASS|LEAK) \[ *([0-9]+)\.[0-9]+s\] (\([^)]*\) )?/\2\t/p' "$log" | sort --numeric-sort --reverse | sed -n 1,15p
sed -n '/^ *Summary \[/p; /^Processor time: /p' "$log"
exit "$status"
