#!/bin/sh
# Keep a current copy of each service's secrets in DIRECTORY/.copies, for deploy/compose.yaml.
#
#     copy-secrets.sh DIRECTORY READY_FILE
#
# A service mounts only its own directory of copies. READY_FILE is created once all are complete.
# Any error ends the script, so the age of a `.checked` file shows how outdated the copies may be.
set -eu

ready_file=${2:?usage: copy-secrets.sh DIRECTORY READY_FILE}
cd "$1"
nodes="n1 n2 n3 g1-n1 g1-n2 g1-n3"
# Containers read the copies under their own user ids. On the host, only the owner reaches them.
umask 022
mkdir -p .copies
chmod 0700 .copies
# An original is first read into this file, because it may change while it is copied.
staged=.copies/.staged
trap 'exit 0' TERM

copy() {
    target=.copies/$2
    [ ! -L "$target" ] || rm "$target"
    # A node logs an invalid file as it does a missing one. An empty one would revoke all tokens.
    cat "$1" >"$staged" 2>/dev/null || echo "cannot read the original of this file" >"$staged"
    if ! cmp -s "$staged" "$target"; then
        # Renaming would detach a file that an override mounts here, and cp would empty the target.
        dd if="$staged" of="$target" bs=1M conv=notrunc status=none
        truncate -s "$(wc -c <"$staged")" "$target"
        echo "updated $target"
    fi
}

copy_all() {
    for node in $nodes; do
        mkdir -p ".copies/$node"
        copy ca.crt "$node/ca.crt"
        copy "$node.crt" "$node/node.crt"
        copy "$node.key" "$node/node.key"
        copy tokens "$node/tokens"
        touch ".copies/$node/.checked"
    done
    for name in operator example prometheus; do
        mkdir -p ".copies/$name"
        copy ca.crt "$name/ca.crt"
        copy "$name.token" "$name/token"
    done
    rm "$staged"
    chown -hR "$(stat -c %u:%g .)" .copies ||
        echo "warning: cannot change the owner of the copies; you may need sudo to delete them" >&2
}

previous=
while :; do
    # One process detects any change, including a missing file and an edited copy.
    current=$(cksum ./*.crt ./*.key ./*.token tokens .copies/*/* 2>&1 || true)
    [ "$current" = "$previous" ] || copy_all
    previous=$current
    touch .copies/*/.checked "$ready_file"
    sleep 1
done
