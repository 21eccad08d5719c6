#!/usr/bin/env bash
# test-extended.sh [NAME...]
#
# Runs the checks that CI leaves out, or the named ones, and prints a table. Exits with 0 only if all of them passed.
# `interop` names all three peers. Variables of the targets, such as MINUTES and FROM, reach them.
set -euo pipefail
cd "$(dirname "$0")/../../.."

# Each has a name, and the arguments of make.
readonly CHECKS=(
  'advisories advisories'
  'long test-long'
  'ldk ldk-test'
  'interop-lnd interop ONLY=lnd'
  'interop-cln interop ONLY=cln'
  'interop-eclair interop ONLY=eclair'
  "upgrades upgrade-test FROM=${FROM:=67d0f5f}"
  'database database-test'
  'recoveries recoveries'
  'clients gateway-test'
  'packages package-test'
  "layout layout-test"
  "year year-test FROM=$FROM"
  "chart helm-test FROM=$FROM"
  'stack aws-test'
  'sealed sealed-test PROGRAMS='
  'crashes crashes'
  'liveness liveness'
  'quarantine quarantine-test'
  'chaos chaos'
  'day day-test'
  'adversary adversary'
  'mutants mutants'
  'histories histories'
  'cold cold-test'
  'older-core older-core-test'
  'fuzz fuzz'
)

# Prints why a check cannot run here. The targets install everything else themselves, or fail.
obstacle() {
  case $1 in
    interop-lnd) peer lnd HOLDFAST_LND ;;
    interop-cln) peer lightningd HOLDFAST_LIGHTNINGD ;;
    interop-eclair) peer eclair-node.sh HOLDFAST_ECLAIR ;;
    chaos | day | packages | layout | stack | sealed) [ "$(id -u)" -eq 0 ] || echo 'needs root' ;;
    clients) {
      [[ $(python3 --version 2>&1) == 'Python 3.1'[012].* ]] || echo 'LNbits needs Python 3.10, 3.11 or 3.12'
      peer charge-lnd HOLDFAST_CHARGE_LND
      peer chromium HOLDFAST_CHROMIUM
      [ -n "${HOLDFAST_RTL:-}" ] || echo "needs Ride The Lightning's rtl.js in HOLDFAST_RTL"
    } | sed -n 1p ;;
    upgrades) [ -n "${PROGRAMS:-}" ] || git cat-file -e "$FROM" 2>/dev/null || echo "needs the commit $FROM, or PROGRAMS" ;;
    year | chart) { obstacle packages; obstacle upgrades; } | sed -n 1p ;;
  esac
}

peer() { [ -n "${!2:-}" ] || command -v "$1" >/dev/null || echo "needs $1 on PATH, or $2"; }

names=("${CHECKS[@]%% *}")
IFS=', ' read -ra chosen <<<"$*"
[ ${#chosen[@]} -gt 0 ] || chosen=("${names[@]}")
for name in "${chosen[@]}"; do
  [[ " interop ${names[*]} " == *" $name "* ]] || { echo "no check is called '$name': choose from ${names[*]}" >&2; exit 64; }
done

logs=${CARGO_TARGET_DIR:-target}/extended
mkdir -p "$logs"
status=0 stopped='' table=(check result seconds note)
trap 'stopped=interrupted' INT
for check in "${CHECKS[@]}"; do
  read -ra words <<<"$check"
  name=${words[0]} began=$SECONDS
  [[ " ${chosen[*]} " == *" $name "* || " ${chosen[*]} " == *" ${name%-*} "* ]] || continue
  result='not run' note=${stopped:-$(obstacle "$name")}
  if [ -z "$note" ]; then
    echo "== make ${words[*]:1}"
    result=failed note=$logs/$name.log
    # The ONLY that chose the checks must not reach a target that has its own.
    if "${MAKE:-make}" --no-print-directory ONLY= "${words[@]:1}" 2>&1 | tee "$note"; then
      result=passed
      # Cargo succeeds if a filter matches no test.
      if grep -q '^test result:' "$note" && ! grep -q '^test result: ok. [1-9]' "$note"; then
        result='not run' note="no test matched: $note"
      fi
    fi
  fi
  [ "$result" = passed ] || status=1
  table+=("$name" "$result" $((SECONDS - began)) "$note")
done
echo
printf '%-15s %-8s %7s  %s\n' "${table[@]}"
exit "$status"
