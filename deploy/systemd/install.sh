#!/bin/sh
# Install or upgrade raftq in /opt/raftq, with its user and its systemd units. Nothing is started.
#
#     deploy/systemd/install.sh [USER…]
#
# Each USER runs an application, and is allowed to read the credentials in /etc/raftq/app.
set -eu
umask 022

if [ "$(id -u)" -ne 0 ]; then
    echo "run this script as root" >&2
    exit 1
fi
for user in "$@"; do
    id "$user" >/dev/null
done
here=$(cd "$(dirname "$0")" && pwd)

# The units cannot read home directories, which is where pyenv and uv keep their Pythons.
[ -x /opt/raftq/bin/pip ] || "${PYTHON:-/usr/bin/python3}" -m venv --clear /opt/raftq
/opt/raftq/bin/pip install --quiet --use-pep517 --constraint "$here/../requirements.txt" "$here/../.."
ln -sf /opt/raftq/bin/raftq /usr/local/bin/raftq

id raftq >/dev/null 2>&1 ||
    useradd --system --user-group --home-dir /var/lib/raftq --shell /usr/sbin/nologin raftq
for user in "$@"; do
    usermod --append --groups raftq "$user"
done
install --directory --owner=root --group=raftq --mode=0750 /etc/raftq
install --directory --owner=raftq --group=raftq --mode=0700 /var/lib/raftq /var/backups/raftq
install --mode=0644 "$here"/*.service "$here"/*.timer /etc/systemd/system/
systemctl daemon-reload
