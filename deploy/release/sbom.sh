#!/usr/bin/env bash
# sbom.sh OUT: writes a CycloneDX bill of materials for each program of the last commit, as OUT/PROGRAM-VERSION.cdx.json.
set -euo pipefail
here=$(dirname "$(readlink -f "$0")")
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$here/common.sh"

readonly TOOL_VERSION=0.5.10

[ $# -eq 1 ] || die 64 "pass the folder to write to: sbom.sh OUT"
need jq jq
set_source_date
mkdir -p "$1"
out=$(realpath "$1") version=$(workspace_version)

tool=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/cargo-cyclonedx-$TOOL_VERSION
if [ ! -x "$tool/bin/cargo-cyclonedx" ]; then
  echo "cargo-cyclonedx: building $TOOL_VERSION once, which takes a few minutes; it is kept in $tool" >&2
  CARGO_PROFILE_DEV_DEBUG=0 cargo install cargo-cyclonedx --version "=$TOOL_VERSION" --locked --debug --quiet --root "$tool"
fi

# The tool writes beside each Cargo.toml, so it gets a copy of the sources.
work=$(realpath "$(mktemp -d)")
trap 'rm -rf "$work"' EXIT
git -C "$repository" archive HEAD | tar --extract --directory "$work"
cd "$work"
cargo metadata --locked --format-version 1 >/dev/null
"$tool/bin/cargo-cyclonedx" cyclonedx -qq --format json --spec-version 1.5 --describe binaries

for program in holdfast holdfast-{node,signer,front,gateway}; do
  # The tool assumes the features of the whole workspace, tests included. `cargo tree` knows those of a single package.
  cargo tree --locked --package "$(cargo_package "$program")" --edges normal,build --prefix none --format '{p}' |
    cut -d ' ' -f 1,2 >built
  sed "s|$work|/holdfast|g" "$(find . -name "${program}_bin.cdx.json")" | jq --rawfile built built '
    ($built | split("\n")) as $built
    | .components |= map(select("\(.name) v\(.version)" | IN($built[])))
    | [.metadata.component, .components[] | ."bom-ref"] as $kept
    | .dependencies |= map(select(.ref | IN($kept[])) | .dependsOn |= (. // [] | map(select(IN($kept[])))))
  ' >"$out/$program-$version.cdx.json"
  listed=$(jq '.components | length + 1' "$out/$program-$version.cdx.json") wanted=$(sort -u built | wc -l)
  [ "$listed" -eq "$wanted" ] || die 70 "the bill of $program lists $listed packages, and Cargo builds $wanted: fix $0"
  echo "$out/$program-$version.cdx.json"
done
