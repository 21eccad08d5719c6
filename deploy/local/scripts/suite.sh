#!/usr/bin/env bash
# suite.sh test|test-rest
#
# Reads the package and the name of each test, one test per line, and prints the lines that suites.txt gives to that
# target. Fails if suites.txt names a test that is not among them.
set -euo pipefail

[[ ${1:-} =~ ^test(-rest)?$ ]] || { echo 'usage: suite.sh test|test-rest' >&2; exit 64; }
list=$(dirname "$0")/suites.txt

awk -v suite="$1" -v list="$list" '
  function complain(what) { print list ": " what >"/dev/stderr"; has_failed = 1 }

  FILENAME == list {
    if (/^[a-z-]+: (only|except)$/) {
      package = substr($1, 1, length($1) - 1)
      if (package in rule) complain(package " has two headings: merge them")
      rule[package] = $2
    } else if (/^ /) {
      for (i = 1; i <= NF; i++) { parts[package] = parts[package] " " $i; unmatched[package " " $i] }
    } else if (/^[^#]/) {
      complain("\"" $0 "\" is no heading: write a package, a colon, and only or except")
    }
    next
  }

  {
    has_tests[$1]
    is_named = 0
    for (i = split(parts[$1], part, " "); i > 0; i--) {
      if (index($2, part[i])) { is_named = 1; delete unmatched[$1 " " part[i]] }
    }
    is_kept = ($1 in rule) && rule[$1] == "only" ? is_named : !is_named
    if (is_kept == (suite == "test")) print
  }

  END {
    for (package in rule) if (!(package in has_tests)) complain("no package " package " has tests: rename or remove it")
    for (entry in unmatched) complain("no test matches " entry ": rename or remove that part")
    exit has_failed
  }
' "$list" -
