#!/bin/bash
# The first start of a front.
set -euo pipefail
# shellcheck source-path=SCRIPTDIR source=common.sh
. ./common.sh

begin FrontGroup holdfast-front
certificate front
front_settings >/etc/holdfast/front.toml
start 9739
