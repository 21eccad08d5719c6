#!/usr/bin/env bash
# Builds the last commit, and writes its packages, archives, images, bills of materials and checksums to target/release-files.
# With --packages, it writes only the packages and archives.
set -euo pipefail
umask 022
export LC_ALL=C
here=$(dirname "$(readlink -f "$0")")
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$here/common.sh"
# shellcheck source-path=SCRIPTDIR source=stage.sh
. "$here/stage.sh"

main() {
  [[ $# -eq 0 || $* == --packages ]] || die 64 "release.sh takes only --packages: the version comes from Cargo.toml"
  cd "$repository"
  commit=$(git rev-parse HEAD) || die 66 "$repository is no git checkout: make a release from a clone"
  refuse_changes
  [ $# -eq 1 ] || show_checks
  need dpkg-dev dpkg-shlibdeps
  need xz-utils xz
  unset SOURCE_DATE_EPOCH
  set_source_date
  version=$(workspace_version)

  mkdir -p target
  work=$(mktemp -d "$repository/target/release-work.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  files=$work/files
  # All that can fail without the real programs comes before the long build.
  make_dummies "$work/dummies"
  pack "$work/dummies" "$work/trial"
  [ $# -eq 1 ] || deploy/images/build.sh "$work/dummies" "$work/trial" >/dev/null ||
    die 69 "cannot build images: 'make packages' needs none"
  [ $# -eq 1 ] || "$here/sbom.sh" "$files" >/dev/null

  programs=$("$here/programs.sh" holdfast-signer holdfast-cli holdfast-front holdfast-gateway holdfast-node)
  pack "$programs" "$files"
  local complete=true
  [ $# -eq 1 ] || deploy/images/build.sh "$programs" "$files" >/dev/null || complete=false
  (cd "$files" && sha256sum -- * >"$work/SHA256SUMS")
  mv "$work/SHA256SUMS" "$files/"

  # The build takes long enough for somebody to edit a file.
  refuse_changes
  rm -rf target/release-files
  mv "$files" target/release-files
  echo "Holdfast $version is in target/release-files:"
  ls -1 target/release-files
  # The build has pushed the first table off the screen.
  [ $# -eq 1 ] || show_checks
  $complete || die 70 "the packages are there, but the images failed: see above, and run this again"
}

refuse_changes() {
  local changes
  changes=$(git status --porcelain --untracked-files=normal)
  [ -z "$changes" ] || die 65 "a release must match a commit: commit or remove these changes"$'\n'"$changes"
  [ "$(git rev-parse HEAD)" = "$commit" ] || die 65 "the checkout is no longer at $commit: run this again"
}

show_checks() {
  deploy/local/scripts/test-extended.sh --results ||
    echo "warning: this commit has not passed all checks: run 'make test-extended' before you publish it" >&2
}

make_dummies() { # make_dummies <folder>
  local name
  mkdir "$1"
  rustc --edition 2024 -C strip=symbols -o "$1/holdfast" "$here/dummy.rs"
  for name in holdfast-{node,signer,front,gateway}; do cp "$1/holdfast" "$1/$name"; done
}

pack() { # pack <folder of programs> <out>
  local name
  "$here/debs.sh" --small "$1" "$2" >/dev/null
  for name in holdfast holdfast-{node,signer,front,gateway}; do archive "$name" "$1" "$2"; done
  describe_build "$1" >"$2/BUILD.txt"
}

archive() { # archive <program> <folder of programs> <out>
  local folder
  folder=$1-$version-$(uname -m)-linux
  stage "$1" "$2" "$work/$folder"
  tar --create --directory "$work" --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner "$folder" |
    gzip --no-name >"$3/$folder.tar.gz"
  rm -r "${work:?}/$folder"
}

# What somebody needs to build the same bytes, and to compare them.
describe_build() { # describe_build <folder of programs>
  echo "Holdfast $version, commit $commit"
  rustc --version
  # The C compiler may belong to no package.
  cc --version | sed -n 1p
  dpkg-query --show --showformat '${Package} ${Version}\n' binutils libc6-dev
  (cd "$1" && sha256sum holdfast holdfast-{front,gateway,node,signer})
}

main "$@"
