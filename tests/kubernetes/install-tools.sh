#!/bin/sh
# Install the programs of the temporary cluster: Kubernetes, CoreDNS and Helm from conda-forge into
# build/tools, and the container runtime from Debian. This needs root and micromamba.
set -eu

root=$(cd "$(dirname "$0")/../.." && pwd)
prefix=$root/build/tools/kubernetes

"$root/tests/install-tools.sh" buildah catatonit containerd containernetworking-plugins iproute2 \
    iptables mmdebstrap runc util-linux
[ -x "$prefix/bin/coredns" ] || micromamba create --quiet --yes --prefix "$prefix" \
    --override-channels --channel conda-forge \
    kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 kubernetes-helm=4 etcd coredns
