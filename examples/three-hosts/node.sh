#!/bin/sh
# Starts a node of the example patroni, with the patroni.yml of this directory.
#   node.sh ID DIRECTORY        ID is 1, 2 or 3; DIRECTORY keeps the node's data
set -eu
here=$(dirname "$0")
export PATRONI_ETCD3_HOSTS="10.87.0.1$1:2379"
exec sh "$here/../patroni/node.sh" "$1" "$2" "$here/patroni.yml"
