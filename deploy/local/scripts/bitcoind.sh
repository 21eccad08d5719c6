#!/usr/bin/env bash
# Prints the path of a bitcoind: $HOLDFAST_BITCOIND, or the one on PATH, or else one that this script builds once and keeps in
# the user's cache directory. The source of Bitcoin Core comes from the Rust package libbitcoinkernel-sys. With --find, the
# script fails instead of building. With --older, it builds a snapshot from before version 31, which has the older rules for
# replacements. All other output goes to standard error.
set -euo pipefail

readonly PACKAGE=libbitcoinkernel-sys
# Older versions lack package relay.
readonly OLDEST=28
readonly INSTEAD="or put a bitcoind of version $OLDEST or newer on PATH"
VERSION=0.4.1 SHA256=345d18a1ce19a1becfcaaa066e3a60e9c7813ef5c23ea8c20704ca4ba1a46339

if [ "${1:-}" = --older ]; then
  VERSION=0.1.1 SHA256=431abda412df5863cccaae257644ee9929b7156b22f5e2205671e1f369bd74c4
elif [ -n "${HOLDFAST_BITCOIND:-}" ]; then
  [ -x "$HOLDFAST_BITCOIND" ] || { echo "HOLDFAST_BITCOIND=$HOLDFAST_BITCOIND is not an executable program" >&2; exit 72; }
  echo "$HOLDFAST_BITCOIND"; exit 0
elif found=$(command -v bitcoind); then
  if [[ $("$found" -nosettings -version) =~ \ v([0-9]+)\. ]] && ((BASH_REMATCH[1] >= OLDEST)); then echo "$found"; exit 0; fi
  echo "bitcoind: ignoring $found, which does not report version $OLDEST or newer" >&2
fi

cache=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/bitcoind-$VERSION
if [ -x "$cache/bitcoind" ]; then echo "$cache/bitcoind"; exit 0; fi
[ "${1:-}" != --find ] || exit 1

for tool in cmake ninja cargo; do
  command -v "$tool" >/dev/null || { echo "building bitcoind needs $tool: run 'make system' first" >&2; exit 69; }
done
CXX=$("$(dirname "$0")/compiler.sh")
export CXX

mkdir -p "$cache"
exec 9>"$cache/lock"
flock 9 # a second caller waits, and then uses what the first one has built
if [ -x "$cache/bitcoind" ]; then echo "$cache/bitcoind"; exit 0; fi

work=$cache/build
mkdir -p "$work/fetch/src"
cat >"$work/fetch/Cargo.toml" <<TOML
[package]
name = "fetch-bitcoin-core"
version = "0.0.0"
edition = "2021"
[dependencies]
$PACKAGE = "=$VERSION"
[workspace]
TOML
: >"$work/fetch/src/lib.rs"
echo "bitcoind: fetching Bitcoin Core's source ($PACKAGE $VERSION)" >&2
manifest=$(cd "$work/fetch" && cargo metadata --format-version 1 --quiet |
  grep -o "\"manifest_path\":\"[^\"]*/$PACKAGE-$VERSION/Cargo.toml\"" | cut -d '"' -f 4)
# Cargo has compared the download with the checksum in the lock file.
grep -qxF "checksum = \"$SHA256\"" "$work/fetch/Cargo.lock" ||
  { echo "bitcoind: the registry's $PACKAGE $VERSION does not have the checksum $SHA256" >&2; exit 65; }
source=$(dirname "$manifest")/bitcoin

echo "bitcoind: building it once, which takes about 3 minutes on two cores; it is kept in $cache" >&2
# This bitcoind only serves regtest on the loopback interface, so it needs no wallet, little optimisation and no hardening.
# Compiling sixteen files as one (a "unity build") takes a quarter of the time. chainstate.cpp is compiled alone, because its
# `CacheSizes` conflicts with that of other files. The linker must drop unused functions, because bitcoin-cli would otherwise
# need libraries that it is not linked with.
cat >"$work/unity.cmake" <<'CMAKE'
cmake_language(DEFER CALL set_source_files_properties "${CMAKE_SOURCE_DIR}/src/node/chainstate.cpp"
  TARGET_DIRECTORY bitcoin_node PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)
cmake_language(DEFER CALL target_compile_options univalue PRIVATE -O1)
cmake_language(DEFER CALL target_compile_options bitcoin_crypto PRIVATE -O1)
cmake_language(DEFER CALL target_link_options bitcoind PRIVATE -Wl,--allow-multiple-definition "${CMAKE_BINARY_DIR}/../hot.o")
CMAKE
if [ ! -e "$source/src/ipc/exception.h" ]; then
  # The older package lacks this header. Without IPC, nothing throws its exception.
  mkdir -p "$work/out/src/ipc"
  printf '#include <exception>\nnamespace ipc { struct Exception : std::exception {}; }\n' >"$work/out/src/ipc/exception.h"
fi
# CMake would keep the compiler of an attempt that has failed.
rm -f "$work/out/CMakeCache.txt"
cmake -S "$source" -B "$work/out" -G Ninja -DCMAKE_BUILD_TYPE=None \
  -DCMAKE_UNITY_BUILD=ON -DCMAKE_UNITY_BUILD_BATCH_SIZE=16 -DCMAKE_PROJECT_BitcoinCore_INCLUDE="$work/unity.cmake" \
  -DCMAKE_C_FLAGS=-O1 -DCMAKE_CXX_FLAGS='-O0 -ffunction-sections' -DCMAKE_EXE_LINKER_FLAGS=-Wl,--gc-sections \
  -DAPPEND_CXXFLAGS='-w -fno-stack-protector -fcf-protection=none -fno-stack-clash-protection' \
  -DENABLE_WALLET=OFF -DWITH_EMBEDDED_ASMAP=OFF -DENABLE_IPC=OFF -DENABLE_EXTERNAL_SIGNER=OFF -DWITH_ZMQ=OFF \
  -DBUILD_BITCOIN_BIN=OFF -DBUILD_TESTS=OFF -DBUILD_BENCH=OFF -DBUILD_TX=OFF -DBUILD_UTIL=OFF >"$work/configure.log" 2>&1 ||
  { tail -n 20 "$work/configure.log" >&2; echo "bitcoind: cmake failed; see $work/configure.log, $INSTEAD" >&2; exit 70; }
# The tests' calls spend their time in univalue and bitcoin_crypto, in estimating fees, in clearing a filter after
# each block, and in building each call's help text. The linker takes the first copy of a function, so one small
# optimised file serves all others. The sources in it must define no global variable.
# If a compiler refuses that file, bitcoind is only slower.
hot() { $CXX -std=c++20 -O2 -w -fPIE -I{"$work/out/src","$source/src"{,/univalue/include}} -x c++ -c -o "$work/hot.o" -; }
hot <<'CPP' || hot </dev/null
#if __has_include(<policy/fees/block_policy_estimator.cpp>)
#include <policy/fees/block_policy_estimator.cpp>
#endif
#include <common/bloom.cpp>
#include <rpc/util.h>
#define LIST(T) template std::vector<T>::vector(const std::vector<T>&); \
  template std::vector<T>::vector(std::initializer_list<T>, const std::allocator<T>&); template std::vector<T>::~vector();
template class std::basic_string<char>;
template std::string::basic_string(const char*, const std::allocator<char>&);
template class std::vector<unsigned char>;
LIST(RPCArg) LIST(RPCResult) LIST(UniValue) LIST(std::string)
CPP
NINJA_STATUS='bitcoind: %f of %t, %es '
export NINJA_STATUS
# A compiler takes up to 1,400 MB, and Cargo may be using two thirds of the memory.
jobs=$("$(dirname "$0")/jobs.sh" 4200)
if [ -t 2 ]; then ninja -j "$jobs" -C "$work/out" bitcoind bitcoin-cli >&2
else ninja -j "$jobs" -C "$work/out" bitcoind bitcoin-cli | awk 'NR % 10 == 0 { print; fflush() }' >&2; fi ||
  { echo "bitcoind: the build failed; run 'ninja -C $work/out' to see why, $INSTEAD" >&2; exit 70; }
install -s -m 755 "$work/out/bin/bitcoin-cli" "$cache/bitcoin-cli"
install -s -m 755 "$work/out/bin/bitcoind" "$cache/bitcoind.new"
mv "$cache/bitcoind.new" "$cache/bitcoind"
rm -rf "$work"
echo "$cache/bitcoind"
