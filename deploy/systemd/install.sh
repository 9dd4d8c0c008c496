#!/bin/sh
# Install or upgrade raftq in /opt/raftq, with its user and its systemd units. Nothing is started.
#
#     [PYTHON=/path/to/python] [RAFTQ_MEMORY_LIMIT=1G] deploy/systemd/install.sh [USER…]
#
# Each USER runs an application, and is allowed to read the credentials in /etc/raftq/app.
# RAFTQ_MEMORY_LIMIT sets the memory limit of each node, also of a running one, and 0 removes it.
# Without the variable, the limit stays as it is.
set -eu
umask 022

if [ "$(id -u)" -ne 0 ]; then
    echo "run this script as root" >&2
    exit 1
fi
for user in "$@"; do
    id "$user" >/dev/null
done
limit=$(printf %s "${RAFTQ_MEMORY_LIMIT:-}" | tr mg MG)
# systemd would ignore a misspelled limit, and read a number without a unit as bytes.
if [ -n "$limit" ] && ! echo "$limit" | grep -Eqx '0|[1-9][0-9]*[MG]'; then
    echo "RAFTQ_MEMORY_LIMIT is '$RAFTQ_MEMORY_LIMIT'; expected a size such as 1G or 1536M, or 0" >&2
    exit 2
fi
here=$(cd "$(dirname "$0")" && pwd)

is_supported() {
    "$1" -c 'import ensurepip, sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null
}

install_package() {
    /opt/raftq/bin/pip install --quiet --use-pep517 --constraint "$here/../requirements.txt" "$here/../.."
}

# The units cannot read home directories, which is where pyenv and uv keep their Pythons.
find_python() {
    for python in ${PYTHON:-/usr/bin/python3 /usr/bin/python3.15 /usr/local/bin/python3 /usr/local/bin/python3.15}; do
        is_supported "$python" && return
    done
    echo "raftq needs Python 3.15 or newer with the venv module, outside of home directories;" \
        "install it, or name it with PYTHON=/path/to/python" >&2
    exit 1
}

if [ -x /opt/raftq/bin/pip ] && is_supported /opt/raftq/bin/python; then
    install_package
else
    find_python
    # An installation on an earlier Python is kept until the new one is complete.
    [ ! -e /opt/raftq ] || [ -e /opt/raftq.previous ] || mv /opt/raftq /opt/raftq.previous
    if ! { "$python" -m venv --clear /opt/raftq && install_package; }; then
        rm -rf /opt/raftq
        [ ! -e /opt/raftq.previous ] || mv /opt/raftq.previous /opt/raftq
        exit 1
    fi
fi
rm -rf /opt/raftq.previous
ln -sf /opt/raftq/bin/raftq /usr/local/bin/raftq

id raftq >/dev/null 2>&1 ||
    useradd --system --user-group --home-dir /var/lib/raftq --shell /usr/sbin/nologin raftq
for user in "$@"; do
    usermod --append --groups raftq "$user"
done
install --directory --owner=root --group=raftq --mode=0750 /etc/raftq
install --directory --owner=raftq --group=raftq --mode=0700 /var/lib/raftq /var/backups/raftq
install --mode=0644 "$here"/*.service "$here"/*.timer /etc/systemd/system/
drop_in=/etc/systemd/system/raftqd@.service.d/memory-limit.conf
if [ "$limit" = 0 ]; then
    rm -f "$drop_in"
elif [ -n "$limit" ]; then
    mkdir -p "$(dirname "$drop_in")"
    printf '[Service]\nMemoryMax=%s\n' "$limit" >"$drop_in"
fi
systemctl daemon-reload
