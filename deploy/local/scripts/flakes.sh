#!/usr/bin/env bash
# flakes.sh [FILTER...]
#
# Runs the deployment tests with one of these in their name, or else those of `make test`, under the delays of
# deploy/local/src/system/delays.rs. It runs them RUNS times, with the seeds from SEED on, and says how to repeat each failure.
set -euo pipefail
scripts=$(dirname "$0")

first=${SEED:-$RANDOM} runs=${RUNS:-3}
[[ $first =~ ^(0|[1-9][0-9]{0,17})$ ]] || { echo "SEED is '$first': pass a whole number" >&2; exit 64; }
[[ $runs =~ ^[1-9][0-9]{0,5}$ ]] || { echo "RUNS is '$runs': pass a whole number from 1 to 999999" >&2; exit 64; }
if [ $# -eq 0 ]; then
  mapfile -t kept < <(sed -n '/^holdfast-softhsm-tests: only/,/^[a-z]/{ /^ /p }' "$scripts/suites.txt" | grep --only-matching '[^ ]\+')
  set -- "${kept[@]}"
fi

log=$(mktemp)
trap 'rm -f "$log"' EXIT
repeats=()
for ((seed = first; seed < first + runs; seed++)); do
  echo "== seed $seed"
  if HOLDFAST_DELAYS=$seed "$scripts/test.sh" --workspace --test deployments -- "$@" | tee "$log"; then continue; fi
  # The first form is nextest's, and the second that of `cargo test`.
  failed=$(sed -nE 's/^ *(FAIL|TIMEOUT|SIG[A-Z]+)[^[]* \[.*::deployments (\S+)$/\2/p; s/^test (\S+) \.\.\. FAILED$/\1/p' "$log" | sort --unique)
  [ -n "$failed" ] || { echo "seed $seed has ended before any test failed: see above" >&2; exit 1; }
  for name in $failed; do repeats+=("make flakes ONLY=$name SEED=$seed RUNS=1"); done
done

if [ ${#repeats[@]} -eq 0 ]; then
  echo "no test has failed with the seeds $first to $((seed - 1))"
else
  printf '\nThese have failed. A seed repeats the delays, but not the scheduler, so try each more than once:\n'
  printf '  %s\n' "${repeats[@]}"
  exit 1
fi
