#!/bin/sh
# Install the Debian packages that some tests use. Exit with status 1 if that is not possible.
#
#     tests/install-tools.sh [PACKAGE…]      all of them by default
#
# Without these packages, the tests that need them are skipped.
set -eu

packages=${*:-docker.io docker-compose mmdebstrap iproute2 util-linux prometheus shellcheck chromium-headless-shell postgresql mariadb-server-core caddy curl jq}
missing=
for package in $packages; do
    status=$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null || true)
    [ "$status" = installed ] || missing="$missing $package"
done
[ -n "$missing" ] || exit 0

if [ "$(id -u)" -ne 0 ] || ! command -v apt-get >/dev/null; then
    echo "cannot install these packages without root and apt-get:$missing" >&2
    exit 1
fi
export DEBIAN_FRONTEND=noninteractive
apt-get update -qq
# shellcheck disable=SC2086  # A list of words.
apt-get install -qq --yes --no-install-recommends $missing
