#!/usr/bin/env bash
# Prints a C++ compiler that Bitcoin Core supports: $CXX, the default one, or a newer one beside it.
set -euo pipefail

for compiler in ${CXX:+"$CXX"} c++ g++-{12..16} clang++; do
  if $compiler -E -x c++ - &>/dev/null <<<$'#if __GNUC__ < 12 && __clang_major__ < 17\n#error\n#endif'; then
    echo "$compiler"
    exit 0
  fi
done
echo "building bitcoind needs GCC 12 or Clang 17, or newer: run 'make system-demo', or name one in CXX" >&2
exit 69
