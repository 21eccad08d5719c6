#!/usr/bin/env bash
# test-extended.sh [--results] [NAME...]
#
# Runs the checks that a release should pass, or the named ones, and prints a table. Exits with 0 only if all of them have
# passed. `interop` names all three peers. With --results, it runs nothing, and only prints the table.
#
# Searches are short, and the largest checks run a sample. With BUDGET=full, each check has the defaults of its target.
# A check then keeps that budget on this commit, unless you set BUDGET=short. A variable such as MINUTES=5 overrides either
# budget. If the time ends an exhaustive search, the check passes with the note `searches cut short`.
#
# Each attempt adds a line to target/extended/COMMIT/NAME.results, so the next call repeats no check that has passed.
# Delete that folder to start over.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# It has chosen the checks, and some of their targets have one of their own.
unset ONLY
readonly LAST_RELEASE=${FROM:-91acd223}
[[ ${BUDGET:-short} =~ ^(short|full)$ ]] || { echo "BUDGET is '$BUDGET': choose short or full" >&2; exit 64; }
for variable in MINUTES SEEDS SAMPLE RUNS RESTARTS KILLS ROUNDS PEERS JOBS THREADS; do
  [[ ${!variable:-1} =~ ^[1-9][0-9]*$ ]] || { echo "$variable is '${!variable}': pass a whole number above 0" >&2; exit 64; }
done
[[ ${SEED:-0} =~ ^(0|[1-9][0-9]*)$ ]] || { echo "SEED is '$SEED': pass a whole number" >&2; exit 64; }
[[ ${OPTIMIZE:-no} =~ ^(yes|no)$ ]] || { echo "OPTIMIZE is '$OPTIMIZE': choose yes or no" >&2; exit 64; }
# Each commit tries other seeds, and a second call for the same commit repeats them.
head=$(git rev-parse HEAD 2>/dev/null || echo 1)
seed=$((16#${head:0:6}))
readonly RUSTSEC=https://github.com/RustSec/advisory-db

names=()
declare -A arguments variables
check() { # check <name> <arguments of make> <variable that changes what it tests[=its value in the short budget]>...
  names+=("$1")
  arguments[$1]=$2 variables[$1]=${*:3}
}
check ci 'ci CI=true' # lint, test and test-rest
check advisories advisories
check long 'test-long CI=true'
check ldk ldk-test
check interop-lnd 'interop ONLY=lnd' RESTARTS=8
check interop-cln 'interop ONLY=cln' RESTARTS=8
check interop-eclair 'interop ONLY=eclair'
check upgrades "upgrade-test FROM=$LAST_RELEASE" FROM PROGRAMS
check database database-test THREADS=3
check recoveries recoveries
check clients gateway-test KILLS=5 ROUNDS=10
check keys 'keys-test FROM= PROGRAMS=' SEEDS=4 SEED=$seed
check examples examples-test
check packages package-test
check layout layout-test ONLY=short
check year "year-test FROM=$LAST_RELEASE" FROM PROGRAMS
check chart "helm-test FROM=$LAST_RELEASE" FROM PROGRAMS
check stack "aws-test FROM=$LAST_RELEASE" FROM PROGRAMS
check sealed 'sealed-test PROGRAMS=' OPTIMIZE=no ONLY=short
check crashes crashes SEEDS=40 SEED=$seed
check liveness liveness MINUTES=2 SEED=$seed
check quarantine quarantine-test PEERS=30
check chaos chaos MINUTES=3 SEED=$seed
check day day-test OURS
check month month-test SAMPLE=200 OPTIMIZE=no
check adversary adversary OPTIMIZE=no JOBS="$(nproc)" THREADS=1 MINUTES=0.25 SEED=$seed RUNS STOPS
check mutants mutants SAMPLE=80 SEED=$seed
check histories histories MINUTES=1 ROUNDS=4 SEED=$seed
check cold cold-test
check older-core older-core-test
check fuzz fuzz MINUTES=0.5 SEED=$seed

main() {
  local only_results=false
  if [ "${1:-}" = --results ]; then only_results=true; shift; fi
  choose "$*"
  commit=$(clean_commit)
  folder=${CARGO_TARGET_DIR:-target}/extended/${commit:-uncommitted}
  # Nothing says which files the results of an earlier call without a commit were for.
  [ -n "$commit" ] || rm -f "$folder"/*.results
  if ! $only_results && [[ ${MAKEFLAGS:-} =~ ^[[:alpha:]]*([inqt]) ]]; then
    echo "make's option -${BASH_REMATCH[1]} would falsify the results: leave it out, or use 'make extended-results'" >&2
    exit 64
  fi
  $only_results || run_all
  print_table
}

choose() { # choose <names, separated by commas or spaces>
  local wanted name
  IFS=', ' read -ra wanted <<<"$1"
  [ ${#wanted[@]} -gt 0 ] || wanted=("${names[@]}")
  for name in "${wanted[@]}"; do
    [[ " interop ${names[*]} " == *" $name "* ]] || { echo "no check is called '$name': choose from ${names[*]}" >&2; exit 64; }
  done
  chosen=()
  for name in "${names[@]}"; do
    if [[ " ${wanted[*]} " == *" $name "* || " ${wanted[*]} " == *" ${name%-*} "* ]]; then chosen+=("$name"); fi
  done
}

# Prints the commit that is checked out, or nothing if the files differ from it.
clean_commit() {
  local changes
  if changes=$(git status --porcelain --untracked-files=normal) && [ -z "$changes" ]; then git rev-parse HEAD; fi
}

run_all() {
  local name untried=() failed=() stopped=false
  [ -n "$commit" ] || echo "the files match no commit, so no result is kept: commit or remove what 'git status' lists" >&2
  mkdir -p "$folder"
  for name in "${chosen[@]}"; do
    read_result "$name"
    case $result in
      passed) [ "$settings" = "$(settings_of "$name")" ] || untried+=("$name") ;;
      failed) failed+=("$name") ;;
      *) untried+=("$name") ;;
    esac
  done
  trap 'stopped=true' INT
  # Failed checks come last. Otherwise, a slow one could keep every call from reaching the others.
  for name in "${untried[@]}" "${failed[@]}"; do
    $stopped || run "$name"
  done
}

run() {
  local name=$1 began=$SECONDS result note log words cuts
  note=$(lacks "$name")
  if [ -n "$note" ]; then
    result='cannot run' note="needs ${note//$'\n'/; }"
  else
    read -ra words <<<"${arguments[$name]} $(short_settings_of "$name")"
    echo "== make ${words[*]}"
    log=$folder/$name-$(($(failures "$name") + 1)).log
    # make also hands its ONLY on in MAKEFLAGS.
    if ! "${MAKE:-make}" --no-print-directory ONLY= "${words[@]}" 2>&1 | tee --ignore-interrupts "$log"; then
      result=failed note=$log
    elif has_idle_call "$log"; then
      result=failed note="no test matched: $log"
    else
      result=passed
      if cuts=$(grep -c 'CUT SHORT' "$log"); then note="searches cut short: $cuts"; fi
    fi
  fi
  if [[ -n $commit && $(clean_commit) != "$commit" ]]; then
    echo "the files have changed during '$name', so its result does not count: run this again" >&2
    stopped=true
  fi
  $stopped || echo "$result|$((SECONDS - began))|$(settings_of "$name")|$note" >>"$folder/$name.results"
}

# Cargo succeeds if a filter matches no test. Each of its calls prints that it has finished the build, and then its results.
has_idle_call() { # has_idle_call <log>
  awk '/Finished.* profile/ { if (has_result && !has_passed) exit; has_result = has_passed = 0 }
    /^test result:/ { has_result = 1 }
    /^test result: ok. [1-9]/ { has_passed = 1 }
    END { exit !(has_result && !has_passed) }' "$1"
}

# Prints all that a check needs and this machine lacks. The targets install everything else themselves, or fail.
lacks() {
  case $1 in
    ci) lacks_root; lacks_python ;;
    advisories) GIT_TERMINAL_PROMPT=0 timeout 30 git ls-remote "$RUSTSEC" HEAD &>/dev/null || echo "access to $RUSTSEC" ;;
    interop-lnd) lacks_program lnd HOLDFAST_LND ;;
    interop-cln) lacks_program lightningd HOLDFAST_LIGHTNINGD ;;
    interop-eclair)
      lacks_program eclair-node.sh HOLDFAST_ECLAIR
      # The bitcoind that we build has neither a wallet nor ZMQ.
      lacks_program bitcoind HOLDFAST_BITCOIND ;;
    clients)
      lacks_python
      lacks_program lnd HOLDFAST_LND
      lacks_program charge-lnd HOLDFAST_CHARGE_LND
      [ -f "${HOLDFAST_RTL:-}" ] || echo "Ride The Lightning's rtl.js in HOLDFAST_RTL" ;;
    examples) lacks_python; command -v go >/dev/null || echo 'Go 1.27 or newer on PATH' ;;
    upgrades) [ -n "${PROGRAMS:-}" ] || lacks_release ;;
    long | chaos | day | packages | layout) lacks_root ;;
    year) lacks_root; lacks_release ;;
    stack) lacks_root; lacks_release; lacks_python ;;
    chart) lacks_root; lacks_release; lacks_x86; lacks_python ;;
    sealed) lacks_root; lacks_x86; lacks_python ;;
  esac
}

lacks_program() { command -v "${!2:-$1}" >/dev/null || echo "$1 on PATH or in $2"; }
lacks_python() { "$(dirname "$0")/has.sh" python3.15 || echo 'Python 3.15 or newer first on PATH'; }
lacks_release() { git cat-file -e "$LAST_RELEASE" 2>/dev/null || echo "the commit $LAST_RELEASE"; }
lacks_root() { unshare --mount --net true 2>/dev/null || echo 'root, with the right to create namespaces'; }
lacks_x86() { [ "$(uname -m)" = x86_64 ] || echo 'an x86-64 machine'; }

# Unless the caller chooses, a short search replaces neither the pass nor the failure of a full one.
budget_of() {
  if grep -qsE '^(passed|failed).*BUDGET=full' "$folder/$1.results"; then echo "${BUDGET:-full}"; else echo "${BUDGET:-short}"; fi
}

# Prints what the short budget gives those of a check's variables that the caller has not set.
short_settings_of() {
  local entry variable short=()
  for entry in ${variables[$1]}; do
    variable=${entry%=*}
    if [[ $(budget_of "$1") == short && $entry == *=* && -z ${!variable:-} ]]; then short+=("$entry"); fi
  done
  echo "${short[*]}"
}

# Prints a check's budget, if it has more than one, and the variables that the caller has set, such as MINUTES=1.
settings_of() {
  local entry variable short given=()
  short=$(short_settings_of "$1")
  [[ ${variables[$1]} != *=* ]] || given+=("BUDGET=$(budget_of "$1")${short:+ $short}")
  for entry in ${variables[$1]}; do
    variable=${entry%=*}
    [ -z "${!variable:-}" ] || given+=("$variable=${!variable}")
  done
  echo "${given[*]}"
}

# Sets result, seconds, settings and note to those of a check's latest attempt.
read_result() {
  result='not run' seconds='' settings='' note=''
  [ ! -s "$folder/$1.results" ] || IFS='|' read -r result seconds settings note <<<"$(tail -n 1 "$folder/$1.results")"
}

failures() { grep -sc '^failed|' "$folder/$1.results" || true; }

print_table() {
  local name count missing=() table=(check result seconds note) subject=${commit:0:8}
  for name in "${chosen[@]}"; do
    read_result "$name"
    count=$(failures "$name")
    [ -z "$settings" ] || note="with $settings${note:+; }$note"
    [[ $result == failed || $count -eq 0 ]] || note+="${note:+; }earlier failures: $count"
    [ "$result" = passed ] || missing+=("$name")
    table+=("$name" "$result" "$seconds" "$note")
  done
  echo
  printf '%-15s %-10s %7s  %s\n' "${table[@]}"
  echo
  echo "$((${#chosen[@]} - ${#missing[@]})) of ${#chosen[@]} checks have passed on ${subject:-uncommitted files}"
  [ ${#missing[@]} -eq 0 ] || { echo "not passed: ${missing[*]}"; return 1; }
}

main "$@"
