#!/usr/bin/env bash
# in-copy.sh COMMAND...
#
# Runs a command that alters the sources in a copy of this checkout, and then deletes the copy.
#
# The copy has its own build folder, so altered code cannot reach your programs. That folder starts with copies of the
# libraries that you have built, and all files keep their times, so Cargo compiles only what the command has changed.
set -euo pipefail

built=$(deploy/local/scripts/target.sh)
mkdir -p "$built"
copy=$(mktemp --directory "$built/copy.XXXXXX")
trap 'rm -rf "$copy"' EXIT

git ls-files -z --cached --others --exclude-standard |
  tar --create --format posix --null --files-from - --ignore-failed-read | tar --extract --directory "$copy"
# Build scripts watch whole folders.
find "$copy" -mindepth 1 -type d -printf '%P\0' | xargs --null -I {} touch --reference {} "$copy/{}"

mkdir "$copy/target"
if [ -d "$built/debug/build" ]; then
  # Cargo keeps each library, build script and program in build/PACKAGE/HASH. The programs are large, and would be linked again.
  (cd "$built" && find debug/build -mindepth 4 -maxdepth 4 -regex '.*/fingerprint/\(lib\|\(run-\)?build-script\)-.*\.json' |
    cut -d / -f 1-4 | sort --unique | xargs --no-run-if-empty cp --archive --parents --target-directory "$copy/target")
fi
cd "$copy"
CARGO_TARGET_DIR=$copy/target CARGO_BUILD_BUILD_DIR=$copy/target "$@"
