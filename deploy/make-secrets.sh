#!/bin/sh
# Create what deploy/compose.yaml needs to run secured: a CA, a certificate for each node, tokens,
# and host.url, with which programs on the host connect.
#
#     docker compose run --rm secrets            (`docker compose up` also runs this script)
#     make-secrets.sh DIRECTORY                  with raftq installed, anywhere
#
# Existing certificates and tokens are kept; delete a file to have it created again. If
# SECRETS_OWNER_LIKE names a file, the secrets are given to the owner of that file.
set -eu

directory=${1:?usage: make-secrets.sh DIRECTORY}

# In a container, a file of the clone shows which user id the host's user has: the real one with an
# engine that runs as root, and 0 with a rootless one. 65534 stands for an id that is not mapped.
give_to_owner() {
    [ -n "${SECRETS_OWNER_LIKE:-}" ] || return 0
    [ "$(stat -c %u "$SECRETS_OWNER_LIKE")" != 65534 ] || return 0
    chown -hR "$(stat -c %u:%g "$SECRETS_OWNER_LIKE")" "$directory" ||
        echo "warning: cannot change the owner of the secrets; you may need sudo to read them" >&2
}

mkdir -p "$directory"
trap give_to_owner EXIT
# Only the owner can enter the directory. An override may mount single files, which its containers
# must be able to read under their own user id.
chmod 0700 "$directory"
# Docker creates an empty directory in the place of a mounted file that does not exist yet.
find "$directory" -mindepth 1 -maxdepth 1 -type d -empty -delete

for node in n1 n2 n3 g1-n1 g1-n2 g1-n3; do
    if [ ! -e "$directory/$node.key" ]; then
        # The first group must still start after ca.key has been moved to a safe place.
        if [ "$node" != "${node#g1-}" ] && [ ! -e "$directory/ca.key" ]; then
            echo "warning: $node has no certificate; put ca.key back to use the second group" >&2
            continue
        fi
        raftq certs new --out "$directory" --node "$node" >/dev/null
    fi
    chmod 0444 "$directory/$node.key"
done

for name in operator example prometheus; do
    [ -e "$directory/$name.token" ] && continue
    made=$(raftq token new "$name")
    printf '%s\n' "$made" | sed -n 's/^line *//p' >>"$directory/tokens"
    printf '%s\n' "$made" | sed -n 's/^token *//p' >"$directory/$name.token"
done
chmod 0444 "$directory"/*.token
# This file has only hashes, and is written to again when a token is added.
chmod 0644 "$directory/tokens"

# Nodes advertise names that only containers can resolve, so the URL maps them to published ports.
case ${RAFTQ_PUBLISH:-} in
"" | 0.0.0.0) host=127.0.0.1 ;;
:: | "[::]") host="[::1]" ;;
"["*) host=$RAFTQ_PUBLISH ;;
*:*) host="[$RAFTQ_PUBLISH]" ;;
*) host=$RAFTQ_PUBLISH ;;
esac
published=$host:${RAFTQ_PORT_PREFIX:-7}
map=
for number in 1 2 3; do
    map="$map,n$number:7601=${published}60$number,n$number:7611=${published}61$number"
    map="$map,g1-n$number:7601=${published}70$number,g1-n$number:7611=${published}71$number"
done
token=$(sed '/^ *#/d' "$directory/operator.token" | tr -d '[:space:]')
url="raftq://:$token@n1:7601,n2:7601,n3:7601?tls_ca=ca.crt&address_map=${map#,}"
# Running programs read the file, so it is replaced in one step, and only if it changes.
if [ "$url" != "$(cat "$directory/host.url" 2>/dev/null)" ]; then
    (umask 077 && printf '%s\n' "$url" >"$directory/host.url.new")
    mv -f "$directory/host.url.new" "$directory/host.url"
fi
echo "the secrets are ready; to connect from the host, set RAFTQ_ADDRESSES to the path of host.url"
