#!/usr/bin/env bash
# fuzz.sh MINUTES [NAME] [ARGUMENT...]
#
# Runs each unit test named fuzz_*, or those that contain NAME, under AFL++. The next run continues from the inputs in
# target/fuzz. Fails if any of them makes a target panic or hang. Cargo also gets the other arguments.
#
# SEED fixes AFL++'s random numbers. Its choices also depend on timing, so it keeps each failing input.
set -euo pipefail
scripts=$(dirname "$(readlink -f "$0")")
cd "$scripts/../../.."
minutes=${1:-} only=${2:-}
seconds=$(LC_ALL=C awk -v minutes="$minutes" 'BEGIN { print minutes ~ /^[0-9]+(\.[0-9]+)?$/ ? int(60 * minutes) : 0 }')
[ "$seconds" -gt 0 ] || { echo "MINUTES is '$minutes': pass a number above 0, such as 10 or 0.5" >&2; exit 64; }
out=${CARGO_TARGET_DIR:-target}/fuzz

packages=("${@:3}")
while read -r manifest; do
  packages+=("--package=$(sed -n '0,/^name = "\(.*\)"/s//\1/p' "$manifest")")
done < <(grep --recursive --files-with-matches --include Cargo.toml '^holdfast-fuzz\b' node proto signer)
programs=$(RUSTC_WORKSPACE_WRAPPER=$scripts/fuzz-rustc.sh cargo test "${packages[@]}" --lib --no-run \
  --message-format json-render-diagnostics | sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')

# These settings only spare you changes to the kernel's.
export AFL_NO_UI=1 AFL_SKIP_CPUFREQ=1 AFL_NO_AFFINITY=1 AFL_I_DONT_CARE_ABOUT_MISSING_CRASHES=1 AFL_AUTORESUME=1

fuzz() { # fuzz <program> <test>
  local name=${2##*::fuzz_} run=("$1" --exact --nocapture "$2") status=0
  local folder=$out/$name finding
  mkdir -p "$folder/samples"
  HOLDFAST_FUZZ_SAMPLES=$folder/samples "${run[@]}" >/dev/null
  afl-fuzz -i "$folder/samples" -o "$folder" -V "$seconds" -t 10000 ${SEED:+-s "$SEED"} -- "${run[@]}" \
    </dev/null >"$folder/log" 2>&1 || { tail "$folder/log" >&2; return 70; }
  echo "$name: $(grep -E '^(execs_done|edges_found|saved_crashes|saved_hangs) ' "$folder/default/fuzzer_stats" | xargs)"
  for finding in "$folder"/default/{crashes,hangs}/id*; do
    [ -e "$finding" ] || continue
    echo "  repeat it: ${run[*]} <'$finding'"
    status=1
  done
  return "$status"
}

targets=()
while read -r program; do
  tests=$("$program" --list ::fuzz_ | sed -n 's/: test$//p')
  for test in $tests; do
    [[ ${test##*::fuzz_} != *"$only"* ]] || targets+=("$program" "$test")
  done
done <<<"$programs"
[ ${#targets[@]} -gt 0 ] || { echo "no target's name contains '$only': leave out ONLY to run all" >&2; exit 64; }

export out seconds
export -f fuzz
printf '%s\0' "${targets[@]}" | xargs --null --max-args 2 --max-procs "${JOBS:-$(nproc)}" bash -euc 'fuzz "$@"' bash
