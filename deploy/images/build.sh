#!/usr/bin/env bash
# build.sh PROGRAMS OUT: packs the programs in the folder PROGRAMS into OUT/NAME-VERSION.oci.tar, one archive for each image,
# and prints the paths. Run it on the Debian or Ubuntu machine that built the programs: the images get its C library.
#
# BUILDER is buildah or docker; the default is the first that is installed. SOURCE_DATE_EPOCH dates the files.
set -euo pipefail
export LC_ALL=C
umask 022
# shellcheck source-path=SCRIPTDIR source=../release/common.sh
. "$(dirname "$0")/../release/common.sh"

readonly IMAGES=(holdfast-node holdfast-front holdfast-gateway holdfast-signer)
readonly PROGRAMS=(holdfast "${IMAGES[@]}")
# Not /etc/ssl/certs, which also has the private authorities of this machine.
readonly AUTHORITIES=/usr/share/ca-certificates/mozilla

fail() { echo "build.sh: $2" >&2; exit "$1"; }

# Copies the libraries that the programs load. glibc has had its DNS resolver built in since 2.34.
stage_libraries() {
  local listing library
  listing=$(LD_LIBRARY_PATH=$(debian_libraries) ldd "${PROGRAMS[@]/#/$context/programs/}") ||
    fail 65 "the programs in $from are not built for this machine"
  if grep 'not found' <<<"$listing" >&2; then fail 69 "libraries are missing: run this where you built the programs"; fi
  grep -oP '\s\K/\S+(?= \(0x)' <<<"$listing" | sort -u | while read -r library; do
    install -D -m 0755 "$library" "$base$library"
    stage_record "$(dpkg-query --search "*/$(basename "$(dirname "$library")")/${library##*/}" | sed -n '1s/: .*//p')"
  done
}

# Copies a Debian package's licence, and the record by which vulnerability scanners know its version.
stage_record() {
  local name=${1%:*}
  install -D -m 0644 "/usr/share/doc/$name/copyright" "$base/usr/share/doc/$name/copyright"
  mkdir -p "$base/var/lib/dpkg/status.d"
  dpkg-query --status "$1" >"$base/var/lib/dpkg/status.d/$name"
}

stage_etc() {
  mkdir -p "$base/etc/ssl/certs" "$base/etc/holdfast"
  cat "$AUTHORITIES"/*.crt >"$base/etc/ssl/certs/ca-certificates.crt"
  stage_record ca-certificates
  cp /etc/os-release "$base/etc/"
  echo 'hosts: files dns' >"$base/etc/nsswitch.conf"
  echo 'holdfast:x:65532:65532::/nonexistent:/sbin/nologin' >"$base/etc/passwd"
  echo 'holdfast:x:65532:' >"$base/etc/group"
}

# Uses a store of its own, which needs no overlay file system and leaves nothing behind.
with_buildah() {
  local buildah=(buildah --root "$work/store" --runroot "$work/run" --storage-driver vfs)
  "${buildah[@]}" build --isolation chroot --timestamp "$epoch" --identity-label=false "${options[@]}" >/dev/null
  "${buildah[@]}" push --quiet "$tag" "oci:$work/$image:$tag"
  docker_manifest "$work/$image" >"$work/$image/manifest.json"
  # buildah's own archives contain the time of the build.
  tar --create --file "$archive" --directory "$work/$image" --sort=name --mtime="@$epoch" --owner=0 --group=0 \
    --numeric-owner blobs index.json manifest.json oci-layout
}

# `docker load` needs this file beside the OCI index, unless Docker keeps its images in containerd.
docker_manifest() {
  local blobs layers
  mapfile -t blobs < <(blobs_in "$1/$(blobs_in "$1/index.json")")
  printf -v layers '"%s",' "${blobs[@]:1}"
  printf '[{"Config":"%s","RepoTags":["%s"],"Layers":[%s]}]\n' "${blobs[0]}" "$tag" "${layers%,}"
}

blobs_in() { grep -oP '"digest":"sha256:\K\w+' "$1" | sed 's|^|blobs/sha256/|'; }

# Since version 25, Docker saves an image as an OCI archive.
with_docker() {
  SOURCE_DATE_EPOCH=$epoch docker build "${options[@]}" >/dev/null
  docker save --output "$archive" "$tag"
  chmod 0644 "$archive"
}

[ $# -eq 2 ] || fail 64 "usage: build.sh PROGRAMS OUT, such as: build.sh target/release target/images"
from=$1 out=$2 here=$(dirname "$0") epoch=${SOURCE_DATE_EPOCH:-0}
builder=${BUILDER:-$(if command -v buildah >/dev/null; then echo buildah; else echo docker; fi)}
[[ $builder =~ ^(buildah|docker)$ ]] || fail 64 "BUILDER must be buildah or docker, is '$builder'"
command -v "$builder" >/dev/null || fail 69 "$builder is not installed: run 'apt-get install buildah'"
if [ "$builder" = docker ]; then
  engine=$(docker version --format '{{.Server.Version}}' 2>/dev/null) ||
    fail 69 "Docker's daemon does not answer: start it, or run 'apt-get install buildah'"
  [ "${engine%%.*}" -ge 25 ] || fail 69 "Docker $engine cannot write OCI archives: install version 25 or newer, or buildah"
fi
[ -d $AUTHORITIES ] || fail 69 "$AUTHORITIES is missing: on Debian or Ubuntu, run 'apt-get install ca-certificates'"
glibc=$(getconf GNU_LIBC_VERSION)
dpkg --compare-versions "${glibc#* }" ge 2.34 || fail 69 "$glibc is older than 2.34: build on Debian 12 or newer"

work=$(mktemp -d)
# Without root, buildah's store belongs to other user ids.
trap 'rm -rf "$work" 2>/dev/null || buildah unshare rm -rf "$work"' EXIT
context=$work/context base=$work/context/base
for program in "${PROGRAMS[@]}"; do
  [ -x "$from/$program" ] || fail 66 "$from/$program is missing: name the folder that has ${PROGRAMS[*]}"
  install -D -m 0755 "$from/$program" "$context/programs/$program"
done
stage_libraries
stage_etc
install -D -m 0644 -t "$base/usr/share/doc/holdfast" "$here"/../../LICENSE-*
install -d -m 0700 "$context/state/holdfast-signer"
find "$context" -exec touch --date "@$epoch" {} +

mkdir -p "$out"
for image in "${IMAGES[@]}"; do
  version=$("$context/programs/$image" --version | cut -d ' ' -f 2)
  tag=$image:$version archive=$out/$image-$version.oci.tar
  options=(--quiet --file "$here/Dockerfile" --target "$image" --build-arg "VERSION=$version" --tag "$tag" "$context")
  "with_$builder"
  echo "$archive"
done
