#!/bin/sh
# Write a base image's file system, for machines without a registry: Debian, with conda-forge's
# Python in /opt/python. Each PACKAGE is installed from Debian in addition.
#
#     deploy/offline/make-base.sh base.tar && docker import base.tar raftq-base:bookworm
#
# Needs root, micromamba and the Debian package mmdebstrap.
set -eu

if [ $# -lt 1 ]; then
    echo "usage: $0 FILE.tar [PACKAGE…]" >&2
    exit 2
fi
archive=$1
shift
files=$(mktemp -d)
trap 'rm -rf "$files"' EXIT
micromamba create --quiet --yes --override-channels --channel conda-forge \
    --prefix "$files/python" --relocate-prefix /opt/python \
    "python=$(cat "$(dirname "$0")/../../.python-version")" pip
mkdir "$files/bin"
for name in python python3 pip pip3; do
    ln -s "/opt/python/bin/$name" "$files/bin/"
done
mmdebstrap --quiet --variant=minbase --include="ca-certificates $*" \
    --customize-hook="copy-in $files/python /opt" --customize-hook="copy-in $files/bin /usr/local" \
    bookworm "$archive"
