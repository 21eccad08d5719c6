#!/usr/bin/env bash
# fuzz.sh MINUTES [NAME]
#
# Runs each unit test named fuzz_*, or those that contain NAME, under AFL++. The next run continues from the inputs in
# target/fuzz. Fails if any of them makes a target panic or hang.
set -euo pipefail
scripts=$(dirname "$(readlink -f "$0")")
cd "$scripts/../../.."
minutes=${1:-} only=${2:-}
[[ $minutes =~ ^[1-9][0-9]*$ ]] || { echo "MINUTES is '$minutes': pass a whole number" >&2; exit 64; }
out=${CARGO_TARGET_DIR:-target}/fuzz

packages=()
for package in wire front hub encoding signer orders; do packages+=(--package "holdfast-$package"); done
programs=$(RUSTC_WORKSPACE_WRAPPER=$scripts/fuzz-rustc.sh cargo test "${packages[@]}" --lib --no-run \
  --message-format json-render-diagnostics | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')

# These settings only spare you changes to the kernel's.
export AFL_NO_UI=1 AFL_SKIP_CPUFREQ=1 AFL_NO_AFFINITY=1 AFL_I_DONT_CARE_ABOUT_MISSING_CRASHES=1 AFL_AUTORESUME=1
status=64
while read -r program; do
  for test in $("$program" --list ::fuzz_ | sed -n 's/: test$//p'); do
    name=${test##*::fuzz_}
    [[ $name == *"$only"* ]] || continue
    folder=$out/$name run=("$program" --exact --nocapture "$test")
    mkdir -p "$folder/samples"
    HOLDFAST_FUZZ_SAMPLES=$folder/samples "${run[@]}" >/dev/null
    afl-fuzz -i "$folder/samples" -o "$folder" -V $((60 * minutes)) -t 10000 -- "${run[@]}" </dev/null >"$folder/log" 2>&1 ||
      { tail "$folder/log" >&2; exit 70; }
    echo "$name: $(grep -E '^(execs_done|edges_found|saved_crashes|saved_hangs) ' "$folder/default/fuzzer_stats" | xargs)"
    ((status == 1)) || status=0
    for finding in "$folder"/default/{crashes,hangs}/id*; do
      [ -e "$finding" ] || continue
      echo "  repeat it: ${run[*]} <'$finding'"
      status=1
    done
  done
done <<<"$programs"
((status != 64)) || echo "no target's name contains '$only': leave out ONLY to run all" >&2
exit "$status"
